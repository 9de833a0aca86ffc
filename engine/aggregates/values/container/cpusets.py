"""Lists of CPUs and memory nodes as the kernel writes them: `0-2,4`."""

from collections.abc import Collection

from engine.lib.gocompat import regexp

CPUSET_MAX = 8192
"""The highest number accepted: a range in a request must not create a set of arbitrary size (CVE-2018-20699)."""
_LENGTH_MAX = 5 * CPUSET_MAX
_SPAN = regexp.compile(r"([0-9]+)(?:-([0-9]+))?")


def numbers(text: str) -> frozenset[int]:
    """Parse a list of CPUs or memory nodes: `0-2,4` becomes {0, 1, 2, 4}, and "" becomes the empty set.

    Raises ValueError for an invalid list, with moby's message (pkg/sysinfo parseUintList).
    """
    if len(text) > _LENGTH_MAX:
        raise ValueError(f"invalid format: longer than {_LENGTH_MAX} characters")
    mask = 0
    for part in text.split(",") if text else ():
        match = _SPAN.fullmatch(part)
        if match is None or int(match[2] or match[1]) < int(match[1]):
            raise ValueError(f"invalid format: {text}")
        if int(match[2] or match[1]) > CPUSET_MAX:
            raise ValueError(f"value of out range, maximum is {CPUSET_MAX}")
        mask |= (2 << int(match[2] or match[1])) - (1 << int(match[1]))
    return frozenset(number for number in range(mask.bit_length()) if mask >> number & 1)


def ranges(cpus: Collection[int]) -> str:
    """Format numbers in the kernel's list syntax: {0, 1, 2, 4} becomes `0-2,4`."""
    spans: list[list[int]] = []
    for number in sorted(cpus):
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)
