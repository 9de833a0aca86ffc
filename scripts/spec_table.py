"""Extracts the parts of an Engine API specification that generated tests need, without its descriptions.

    scripts/spec_table.py engine-api-v1.53.yaml > tests/unit/api/operations-v1.53.json

Prints one operation per line (parameters, filters, statuses, body), then one definition per line (only types and
fields). Managed plugins are left out.
"""

import json
import re
import sys
from typing import Any

import yaml  # type: ignore[import-untyped, unused-ignore]

LEFT_OUT = ("/plugins",)
KEPT = ("type", "format", "enum", "required", "additionalProperties", "items", "properties")


def main() -> None:
    with open(sys.argv[1]) as source:
        spec = yaml.safe_load(source)
    operations = [
        operation(method.upper(), path, details)
        for path, methods in spec["paths"].items()
        if not path.startswith(LEFT_OUT)
        for method, details in methods.items()
    ]
    definitions: dict[str, Any] = {}
    for one in operations:
        collect(one.get("body"), spec["definitions"], definitions)
    print('{"operations": [')
    print(",\n".join(json.dumps(operation, sort_keys=True) for operation in operations))
    print('], "definitions": {')
    print(",\n".join(f"{json.dumps(name)}: {json.dumps(definitions[name])}" for name in sorted(definitions)))
    print("}}")


def operation(method: str, path: str, details: dict[str, Any]) -> dict[str, Any]:
    parameters = details.get("parameters", [])
    entry: dict[str, Any] = {
        "method": method,
        "path": path,
        "query": {
            parameter["name"]: parameter.get("type", "string") for parameter in parameters if parameter["in"] == "query"
        },
        "statuses": sorted(int(status) for status in details["responses"]),
    }
    if filters := next((parameter["description"] for parameter in parameters if parameter["name"] == "filters"), ""):
        entry["filters"] = sorted({*re.findall(r"(?m)^- `([\w.-]+)", filters), *re.findall(r"`(label!)=", filters)})
    bodies = [parameter for parameter in parameters if parameter["in"] == "body"]
    if bodies:
        entry["body"] = compact(bodies[0]["schema"])
    return entry


def compact(schema: dict[str, Any]) -> dict[str, Any]:
    """Return only the constraints of a value; `allOf` stays a list of parts."""
    if "$ref" in schema:
        return {"$ref": schema["$ref"].rpartition("/")[2]}
    reduced = {key: schema[key] for key in KEPT if key in schema}
    if "allOf" in schema:
        reduced["allOf"] = [compact(part) for part in schema["allOf"]]
    if "properties" in reduced:
        reduced["properties"] = {name: compact(part) for name, part in reduced["properties"].items()}
    for key in ("items", "additionalProperties"):
        if isinstance(reduced.get(key), dict):
            reduced[key] = compact(reduced[key])
    return reduced


def collect(schema: Any, source: dict[str, Any], into: dict[str, Any]) -> None:
    """Collect all definitions to which a schema refers."""
    if isinstance(schema, list):
        for part in schema:
            collect(part, source, into)
    if not isinstance(schema, dict):
        return
    name = schema.get("$ref")
    if isinstance(name, str) and name not in into:
        into[name] = compact(source[name])
        collect(into[name], source, into)
    for part in schema.values():
        collect(part, source, into)


if __name__ == "__main__":
    main()
