"""Run mqadmin on one team's resources as that team, another team and a read-only user.

    PYTHONPATH=. .venv/bin/python interop/mqadmin/teams.py [--version 4.9.8] [--output teams.md]

A team's administrator has all permissions on topics and groups prefixed with the team's name.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import re
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from cases import Case, Facts, cases_of_a_team
from run import Outcome, Tool, Traffic, cell, find_class_path, indented, make_home

from dledger import AsyncAdmin
from dledger.access.credentials import make_secret
from dledger.client.admin.users import UserRule
from interop.teams import OTHER, OWNER, READER, TeamCluster, two_teams

USERS = {
    OWNER: "the team",
    OTHER: "another team",
    READER: "who only reads",
}
# Commands allowed with only Sub permission on the topic.
READING = frozenset(
    {
        *("topicRoute", "topicStatus", "topicClusterList", "consumeMessage"),
        *("queryMsgById", "queryMsgByKey", "queryMsgByUniqueKey", "queryMsgByOffset"),
        *("printMsg", "printMsgByQueue"),
    }
)
WARM_UP_S = 12


def main() -> int:
    """Run the selected commands. Return 0 if each worked for exactly the authorized users."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--version", default="5.3.3")
    parser.add_argument("--only", default="", help="commands, separated by commas")
    parser.add_argument("--output", type=Path, help="a file for the table")
    options = parser.parse_args()
    class_path = find_class_path(options.version)
    rows, is_good = [], True
    with tempfile.TemporaryDirectory(prefix="dledger-mqadmin-") as name:
        scratch = Path(name)
        with two_teams(scratch) as place:
            tools = {user: tool_of(user, class_path, place) for user in USERS}
            with Traffic(place.cluster.nameserver, f"{OWNER}-made", f"{OWNER}-group") as traffic:
                time.sleep(WARM_UP_S)
                facts = replace(traffic.facts(place.cluster), made=f"{OWNER}-")
                for case in cases_of_a_team(facts):
                    if not options.version.startswith(case.version):
                        continue
                    if options.only and case.command not in options.only.split(","):
                        continue
                    found = run_as_each(case, tools)
                    problems = judge(case, facts, found)
                    show(case, found, problems)
                    is_good = is_good and not problems
                    rows.append(row(case, problems))
    if options.output:
        options.output.write_text(table(options.version, rows))
    return 0 if is_good else 1


def may_read(case: Case) -> bool:
    """Return whether the read-only user may run a case. The team's group is off limits."""
    return case.command in READING and "-g" not in case.arguments


def tool_of(user: str, class_path: str, place: TeamCluster) -> Tool:
    """Return an mqadmin runner for a user. For a team, create its administrator first."""
    key, secret = user, place.secrets[user]
    if user != READER:
        key, secret = f"{user}-administrator", make_secret()
        asyncio.run(create(place, key, secret, user))
    directory = place.scratch / f"tool-of-{user}"
    directory.mkdir()
    make_home(directory, key, secret)
    return Tool(class_path, place.cluster.nameserver, directory, speaks_tls=True)


async def create(place: TeamCluster, key: str, secret: str, team: str) -> None:
    """Create a team's administrator."""
    async with AsyncAdmin(nameserver=place.cluster.nameserver) as admin:
        await admin.users().create(key, secret)
        rules = [
            UserRule(resource=f"{kind}:{team}*", actions=("All",)) for kind in ("Topic", "Group")
        ]
        await admin.users().grant(key, rules)


def run_as_each(case: Case, tools: dict[str, Tool]) -> dict[str, Outcome]:
    """Run a command as each user. The owning team goes last if the command deletes."""
    # Match only the first pattern: the rest of the output, such as groups, depends on the user.
    seen = replace(case, expected=case.expected[:1])
    found: dict[str, Outcome] = {}
    if not case.command.startswith("delete"):
        found[OWNER] = tools[OWNER].run_with_retry(case)
    others = (OTHER, READER)
    with ThreadPoolExecutor() as pool:
        outcomes = pool.map(lambda user: tools[user].run_with_retry(seen), others)
        found |= zip(others, outcomes, strict=True)
    if OWNER not in found:
        found[OWNER] = tools[OWNER].run_with_retry(case)
    return found


def judge(case: Case, facts: Facts, found: dict[str, Outcome]) -> list[str]:
    """Return the problems in the outcomes of a case."""
    problems = [f"as the team: {found[OWNER].problem}"] if found[OWNER].problem else []
    for user in (OTHER, READER):
        works, may = not found[user].problem, user == READER and may_read(case)
        if works != may:
            said = "works" if works else f"fails ({found[user].problem})"
            problems.append(f"{said} for {USERS[user]}")
        if not may and (shown := hidden(case, facts, found[user].output)):
            problems.append(f"shows {USERS[user]} {shown}")
    return problems


def hidden(case: Case, facts: Facts, output: str) -> list[str]:
    """Return the team's data that appears in the output but not in the command line."""
    said = " ".join(case.arguments)
    words = (facts.topic, facts.group, facts.client_id, facts.unique_key, facts.offset_id)
    found = [word for word in words if word not in said and word in output]
    return found + re.findall(r"hello|message \d+|consumerOffset=\d+", output)[:1]


def show(case: Case, found: dict[str, Outcome], problems: list[str]) -> None:
    """Print the result of a command."""
    sys.stdout.write(f"{'FAIL' if problems else 'ok  '} {' '.join(case.arguments)}\n")
    for problem in problems:
        sys.stdout.write(f"     {problem}\n")
    if problems:
        for user, outcome in found.items():
            sys.stdout.write(f"  {user}:\n{indented(outcome.output, 14)}\n")
    sys.stdout.flush()


def row(case: Case, problems: list[str]) -> str:
    """Return the table row for a case."""
    reader = "works" if may_read(case) else "refused"
    verdict = cell("; ".join(problems)) or "yes"
    return named(f"| `{cell(' '.join(case.arguments))}` | works | refused | {reader} | {verdict} |")


def named(line: str) -> str:
    """Replace ids and times that vary between runs with placeholders."""
    for pattern, name in ((r"\b[0-9A-F]{24,}\b", "ID"), (r"\S+@\d+#\w+", "CLIENT")):
        line = re.sub(pattern, name, line)
    return re.sub(r"\b20\d\d-\d\d-\d\d#\S+", "TIME", line)


def table(version: str, rows: list[str]) -> str:
    """Return the results as a Markdown table."""
    today = datetime.date.today().isoformat()
    head = f"| mqadmin {version}, {today} | {' | '.join(USERS.values())} | As expected |"
    return "\n".join([head, "|---|---|---|---|---|", *rows]) + "\n"


if __name__ == "__main__":
    sys.exit(main())
