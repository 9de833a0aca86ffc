"""A name server for containers with `--dns`."""

NAME_SERVER = """
import dnslib, socket
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as serving:
    serving.bind(("0.0.0.0", 53))
    print("ready", flush=True)
    while True:
        packet, client = serving.recvfrom(1000)
        query = dnslib.DNSRecord.parse(packet)
        answer = query.reply()
        if query.q.qtype == dnslib.QTYPE.A:
            answer.add_answer(dnslib.RR(query.q.qname, rdata=dnslib.A("192.0.2.7")))
        serving.sendto(answer.pack(), client)
"""
