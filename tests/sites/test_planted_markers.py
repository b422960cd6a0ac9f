"""With a person column, a site trains, and sends no value of a single person."""

import csv
import random

import pytest

from byzflow.federation.processes import description_agreement
from byzflow.transport.socket_link import SocketLink
from tests.sites.site_files import find_private_markers
from tests.sites.site_runs import SiteRun

FEATURES = {
    "ward": lambda rng: rng.choice(["north", "south"]),
    "resident": lambda rng: rng.choice(["local", "visitor"]),
    "профессия": lambda rng: rng.choice(["cook", "clerk", ""]),
    "unit": lambda rng: "mg",
    "allergy": lambda rng: "",
    "pulse": lambda rng: rng.randint(55, 95),
    "dose": lambda rng: "",
}
NUMBER_MARKER = 7654.25


def write_site(path, rng, person, spell, people, marked_column):
    """Write a table in which one person has the marker in most rows of a column. That person may have most rows."""
    rows = []
    for number in range(people):
        visits = rng.choice([5, 30, 400] if number == 0 else [1, 3, 30])
        for visit in range(visits):
            row = {name: draw(rng) for name, draw in FEATURES.items()}
            if number == 0 and (visit < 5 or rng.random() < 0.7):
                word = rng.choice(["zqzq", "ZQZQ ", "Zqzq Kowalczyk"]) if visit >= 5 else "zqzq"
                row[marked_column] = NUMBER_MARKER if marked_column in ("pulse", "dose") else word
            rows.append(row | {person: spell(number), "age": rng.randint(20, 90), "outcome": rng.choice(["no", "yes"])})
    rng.shuffle(rows)
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, rng.sample([*rows[0]], len(rows[0])))
        writer.writeheader()
        writer.writerows(rows)
    return path


@pytest.mark.sweep(quick=0, ci=14)
@pytest.mark.parametrize("seed", range(70))
def test_no_byte_that_a_site_sends_has_the_marker(tmp_path, monkeypatch, seed):
    sent, connect = bytearray(), SocketLink.connection_made

    def record_writes(link, transport):
        write = transport.write
        transport.write = lambda data: (sent.extend(data), write(data))
        connect(link, transport)

    monkeypatch.setattr(SocketLink, "connection_made", record_writes)
    monkeypatch.setattr(description_agreement, "SEND_INTERVAL_S", 0.01)
    rng = random.Random(seed)
    person = rng.choice(["patient_id", "Nom", "карта", "Subject No", "x"])
    spell = rng.choice([str, "P{:04}".format])
    column = [*FEATURES][seed % len(FEATURES)]
    files = {
        node: write_site(tmp_path / f"{node}.csv", rng, person, spell, people, column)
        for node, people in enumerate([rng.choice([2, 3, 4, 5, 6, 12, 70]), 40])
    }
    sites = SiteRun(tmp_path, "federation.rounds=2", "model.name=softmax", "aggregation.f=0", f"data.person={person}")
    outcomes = sites.run(files | {"server": "nowhere.csv"})
    assert [outcomes[node].rounds for node in files] == [2, 2]
    assert b'"age"' in sent
    assert b"north" in sent
    assert find_private_markers(bytes(sent), sites.model.read_bytes()) == []
