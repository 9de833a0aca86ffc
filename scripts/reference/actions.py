"""Generates docs/reference/actions.md from the routes and their risks: `python -m scripts.reference.actions`."""

from __future__ import annotations

from pathlib import Path

from engine.api.actions import FURTHER_ACTIONS, action_of
from engine.api.risks import GROUPS, Risk
from scripts.outline import outline

PAGE = Path("docs/reference/actions.md")
_HEAD = """# Actions

Generated from the code by `python -m scripts.reference.actions`; do not edit.
[Rules](../internals/design/access.md#rules) allow or deny these actions. The engine warns of rules that allow an action
of the first two classes.
"""


def requests_by_action() -> dict[str, list[str]]:
    """Return the requests that need each action."""
    requests: dict[str, list[str]] = {}
    for rule in outline().url_map.iter_rules():
        for method in sorted((rule.methods or set()) - {"HEAD", "OPTIONS"}) or ["HEAD"]:
            path = rule.rule.replace("<path:", "{").replace("<", "{").replace(">", "}")
            requests.setdefault(action_of(method, rule.rule), []).append(f"`{method} {path}`")
    for action, further in FURTHER_ACTIONS.items():
        requests.setdefault(further.action, []).append(f"in addition to `{action}`, {further.description}")
    return requests


def actions_page() -> str:
    requests = requests_by_action()
    parts = [_HEAD]
    for risk in Risk:
        parts.append(f"\n## An action that {risk.value}\n")
        for group in (group for group in GROUPS if group.risk is risk):
            parts.append(f"\n{group.reason}\n\n")
            parts.extend(f"- `{action}`: {', '.join(sorted(requests[action]))}\n" for action in group.actions.split())
    return "".join(parts)


if __name__ == "__main__":
    PAGE.write_text(actions_page())
