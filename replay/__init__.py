"""The command `replay`, which reads an engine's log without the engine.

A package imports only those below it:

    cli                  the commands; parses arguments and prints
    report, sql, verify  the HTML page, SQL tables, proofs and backups
    explain              the sentences of `replay why`
    history              timelines, differences and blame
    output               sentences for events, Docker's tables, times, JSON
    log                  finds and reads log files, and rebuilds states from their events
"""
