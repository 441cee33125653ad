"""Checks the differences of one API against its entries in decisions.toml."""

import re

# The verdicts that each kind of difference may have. A missing route fails, so it cannot be ignored.
VERDICTS = {
    "route": ("implemented", "refused"),
    "model": ("implemented", "refused", "unused"),
    "request": ("implemented", "refused", "ignored", "unused"),
    "query": ("implemented", "refused", "ignored", "unused"),
    "response": ("implemented", "unused"),
}
# Parts of names that suggest a restriction.
RESTRICTIVE = re.compile("allow|block|deny|egress|firewall|isolat|network|permission|policy|proxy|readonly|restrict")

# Differences by verdict and reason.
Decisions = dict[str, dict[str, list[str]]]


def letters(text: str) -> str:
    return re.sub("[_-]", "", text).lower()


def may_restrict(difference: str, restrictions: set[str]) -> bool:
    """The name of the model counts too, so that no field of a network policy can be ignored."""
    if not difference.startswith(("request", "query")):
        return False
    name = re.split("[.?]", difference)[-1]
    subject = difference if difference.startswith("request") else name
    return letters(name) in restrictions or bool(RESTRICTIVE.search(letters(subject)))


def problems(differences: set[str], decisions: Decisions, restrictions: set[str]) -> list[str]:
    verdicts = {each: verdict for verdict, reasons in decisions.items() for group in reasons.values() for each in group}
    found = [f"undecided: {each}" for each in differences - verdicts.keys()]
    for each, verdict in verdicts.items():
        if each not in differences:
            found.append(f"no longer a difference: {each}")
        elif verdict not in VERDICTS[each.split()[0]]:
            found.append(f"cannot be {verdict}: {each}")
        elif verdict in ("ignored", "unused") and may_restrict(each, restrictions):
            found.append(f"may restrict access, so it cannot be {verdict}: {each}")
    return sorted(found)
