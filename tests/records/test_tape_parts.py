"""A tape reads the same whether, when and how far it was compressed."""

import contextlib
import gzip
import itertools
import json
import os
import shutil
import threading

import pytest
from msgspec.structs import replace

from dd_lightning.records import TapeError, read_tape, tape_parts
from dd_lightning.records.running_summary import read_record
from dd_lightning.records.tape import TAPE, TapeWriter, last_second, read_recent
from dd_lightning.records.tape_parts import NewRows, parts_folder, uncompressed
from dd_lightning.syncer.mirror import Mirror
from tests.file_limits import limiter
from tests.syncer.test_mirror import FIRST, Site

pytestmark = pytest.mark.unit


@pytest.fixture
def tape(tmp_path, monkeypatch):
    monkeypatch.setattr("dd_lightning.records.tape.PART_BYTES", 1000)
    monkeypatch.setattr("dd_lightning.records.tape.RECENT_BYTES", 500)
    monkeypatch.setattr("dd_lightning.records.follower.LEAST_SAVED_BYTES", 0)
    with contextlib.closing(TapeWriter(tmp_path / "run" / TAPE)) as writer:
        writer.write("run", 0, schema=4, config={}, seed=0, versions={})
        write(writer, 1, 100)
        yield writer


@pytest.fixture
def disk(request):
    return limiter(request)


def write(tape, begin, end, text="é\r\n"):
    for second in range(begin, end):
        tape.write("note", second, text=text)


def compress(tape, **options):
    tape.compress(uncompressed(tape.path).stop, **options)


def seconds(path):
    return [event["t_s"] for event in read_tape(path)]


def parts(path):
    return sorted(parts_folder(path).glob("*"))


def test_every_offset_leads_to_the_same_bytes(tape):
    whole = tape.path.read_bytes()
    compress(tape)
    assert len(parts(tape.path)) == 5 and tape.path.stat().st_size < 1600
    for offset in [*range(0, len(whole), 37), *map(tape_parts.offset_of, parts(tape.path))]:
        assert b"".join(tape_parts.read_lines(tape.path, offset)) == whole[offset:]
    assert (uncompressed(tape.path).stop, last_second(tape.path)) == (len(whole), 99)
    assert [event["t_s"] for event in read_recent(tape.path)] == list(range(93, 100))
    # so that the release which began the tape refuses it, instead of reading only its end
    assert json.loads(tape.path.read_text().splitlines()[0])["schema"] == 5


def test_writer_and_readers_go_on_meanwhile(tape, monkeypatch):
    slow, live, seen = read_tape(tape.path), NewRows(tape.path), []
    next(slow)
    fsync, numbers = os.fsync, itertools.count(100)

    def write_during(descriptor):
        writer = threading.Thread(target=write, args=(tape, number := next(numbers), number + 1))
        writer.start()
        writer.join(10)
        assert not writer.is_alive(), "a row waits for the disk"
        seen.extend(live.read())
        fsync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", write_during)
        compress(tape)
    write(tape, next(numbers), 300)
    compress(tape)
    assert [row["t_s"] for row in seen + live.read()] == seconds(tape.path) == list(range(300))
    assert [event["t_s"] for event in slow][:99] == list(range(1, 100))


def test_a_crash_at_any_step_loses_and_repeats_no_row(tape, tmp_path, monkeypatch):
    left = []

    def crash(descriptor):
        left.append(shutil.copytree(tape.path.parent, tmp_path / f"crash{len(left)}") / TAPE)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", crash)
        compress(tape)
    assert len({uncompressed(path).start for path in left}) == 2
    monkeypatch.setattr("dd_lightning.records.tape.PART_BYTES", 2500)
    for path in left:
        assert seconds(path) == list(range(100))
        with contextlib.closing(TapeWriter(path)) as resumed:
            write(resumed, 100, 160)
            compress(resumed)
        assert seconds(path) == list(range(160)) and not list(path.parent.rglob("*.partial"))


@pytest.mark.parametrize("room", [20, 400], ids=["for no part", "for the parts alone"])
def test_a_full_disk_leaves_the_tape_as_it_was(tape, disk, room):
    disk(room)
    with pytest.raises(OSError):
        compress(tape)
    assert not parts(tape.path) and seconds(tape.path) == list(range(100))
    disk(tape.path.stat().st_size + 10)
    write(tape, 100, 105)  # half a row is in the file, and the rest waits
    compress(tape)
    assert tape.flush() and parts(tape.path) and seconds(tape.path) == list(range(105))


def test_a_syncer_that_is_stopped_or_replaced_commits_nothing(tape):
    def check():
        if parts(tape.path):
            raise RuntimeError("replaced")

    compress(tape, is_stopped=lambda: bool(parts(tape.path)))
    assert not parts(tape.path)
    with pytest.raises(RuntimeError):
        compress(tape, check=check)
    assert uncompressed(tape.path).start == 0


def test_a_flipped_bit_costs_only_its_row_even_in_the_header(tape):
    compress(tape)
    tape.close()
    sound, rows = tape.path.read_bytes(), list(read_tape(tape.path))
    values = [[*event.values()][: len(rows[-1])] for event in rows[1:]]
    header, row = sound.splitlines(keepends=True)[:2]
    for at in range(len(header) + len(row) - 1):
        if at == len(header) - 1:
            continue  # a newline belongs to two rows
        tape.path.write_bytes(sound[:at] + bytes([sound[at] ^ 1]) + sound[at + 1 :])
        found = [event for event in read_tape(tape.path) if "damaged" not in event]
        found = [[*event.values()][: len(rows[-1])] for event in found[1:]]
        assert len(values) - len(found) <= (at >= len(header)), at
        assert all(one in values for one in found), at


def test_a_damaged_part_costs_only_its_rows_and_a_missing_one_is_named(tape):
    compress(tape)
    part, whole = parts(tape.path)[1], list(read_tape(tape.path))
    lost = [json.loads(line)["t_s"] for line in gzip.decompress(part.read_bytes()).splitlines()]
    part.write_bytes(part.read_bytes()[:-9])
    found = [event for event in read_tape(tape.path) if "damaged" not in event]
    assert found == [event for event in whole if event["t_s"] not in lost]
    part.unlink()
    with pytest.raises(TapeError, match=f"lacks the file {part.name[:15]}"):
        seconds(tape.path)


@pytest.fixture
def site(tape, tmp_path):
    site = Site(tmp_path)
    site.write(100)
    read_record(site.run)
    compress(tape)
    site.write(101)
    return site


def fetch_the_rest(site, folder):
    site.mirror.fetch_history(site.mirror.contents().copies[0], folder, keep=2, older=0)
    return seconds(folder / TAPE)


def test_a_resume_from_the_mirror_does_not_wait_for_old_parts(site):
    site.fetch()
    assert len(parts(site.empty / TAPE)) == 1 and read_record(site.empty).last_s == 101
    later = replace(FIRST, began_ms=2000, epoch=2)
    Mirror(site.url).copy(site.empty, later, keep=2)  # keeps the parts that only the mirror has
    assert fetch_the_rest(site, site.empty) == list(range(102))


def test_a_damaged_end_in_the_mirror_costs_no_old_part(site):
    site.files("*tape-000000*")[0].unlink()
    site.fetch()
    assert fetch_the_rest(site, site.empty)[:80] == list(range(80))
    assert uncompressed(site.empty / TAPE).stop == uncompressed(site.run / TAPE).start


def test_a_tape_that_is_set_aside_keeps_its_parts(site, tape):
    write(tape, 102, 200)
    compress(tape)
    site.mirror.fetch(site.mirror.contents(), site.run)
    assert seconds(site.run / f"{TAPE}.1.old") == list(range(200))
    assert fetch_the_rest(site, site.run) == list(range(102))
