"""`flightcache put` and `rm`, and datasets in `ls`, `stats` and `sql`. test_put_text.py has the forms of CSV and JSON."""

import contextlib
import datetime
import gzip
import io
import json
import os
import pty
import re
import signal
import subprocess
import termios
import types
import zipfile

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from conftest import BIN, ROOT
from put_command import Writable

TABLE = pa.table({"id": range(300), "name": [None if i % 7 == 0 else f'é "{i}",\n' * (i % 3) for i in range(300)], "x": [i / 7 for i in range(300)]})


@pytest.fixture(scope="module")
def cli(tmp_path_factory):
    cli = Writable(tmp_path_factory.mktemp("put"))
    yield cli
    cli.server.stop()


def saved(form, table=TABLE, **options):
    if form == "jsonl":
        return "".join(json.dumps(row) + "\n" for row in table.to_pylist()).encode()
    out = io.BytesIO()
    writer = {"parquet": pq.ParquetWriter, "csv": pyarrow.csv.CSVWriter, "arrow": pa.ipc.new_file, "arrows": pa.ipc.new_stream}[form]
    with writer(out, table.schema, **options) as opened:
        for batch in table.to_batches(100):
            opened.write_batch(batch)
    return out.getvalue()


@pytest.mark.parametrize("form", ["parquet", "csv", "jsonl", "arrow", "arrows"])
def test_formats_from_files_and_pipes(cli, form):
    data = saved(form)
    members = gzip.compress(data[:99]) + gzip.compress(data[99:])
    for name, content in [(f"t.{form.upper()}", data), (None, data), (f"t.{form}.gz", members), (None, pa.compress(data, "zstd", asbytes=True))]:
        table, notes = cli.put(content, name=name)
        assert (table.to_pydict(), notes) == (TABLE.to_pydict(), "")
    assert "cannot be read" in cli.refusal(members[:-20])


def zipped(files, method=zipfile.ZIP_DEFLATED, is_streamed=False):
    """A streamed archive has data descriptors and ZIP64 sizes."""
    out = io.BytesIO()
    with zipfile.ZipFile(types.SimpleNamespace(write=out.write, flush=out.flush) if is_streamed else out, "w", method) as archive:
        for name, data in files.items():
            with archive.open(name, "w", force_zip64=is_streamed) as entry:
                entry.write(data)
    return out.getvalue()


@pytest.mark.parametrize("form", ["parquet", "csv", "jsonl", "arrow", "arrows"])
def test_a_zip_with_one_file(cli, form):
    files = {"d/": b"", "d/.DS_Store": b"x", f"d/t.{form}": saved(form), f"__MACOSX/d/._t.{form}": b"x"}
    for name, data in [("t.zip", zipped(files, zipfile.ZIP_STORED)), (None, zipped(files, is_streamed=True))]:
        table, notes = cli.put(data, name=name)
        assert (table.to_pydict(), notes) == (TABLE.to_pydict(), "")


def test_other_zips(cli):
    one = {"t.csv": b"a\n1\n"}
    stored = zipped(one, zipfile.ZIP_STORED)
    flags = stored.index(b"PK\x01\x02") + 8
    for data, cause in [
        (zipped({**one, "u.txt": b"a\n2\n"}), 'several files: "t.csv", "u.txt"'), (zipped({}), "no data file"), (stored[:-30], "cut off"),
        (zipped({"[Content_Types].xml": b"<"}), "workbook"), (zipped(one, zipfile.ZIP_BZIP2), "BZIP2"), (zipped({"t.zip": stored}), "packed again"),
        (stored[:flags] + b"\x01" + stored[flags + 1:], "encrypted"), (stored.replace(b"a\n1", b"a\n2"), "checksum"),
    ]:
        assert cause in cli.refusal(data)
    table, notes = cli.put(zipped({"README.txt": b"x", **one}))
    assert table.to_pydict() == {"a": [1]} and '"README.txt" in the archive is left out' in notes


def test_an_input_that_is_not_whole_writes_nothing(cli):
    stream = saved("arrows")
    assert all("cut off" in cli.refusal(stream[:-cut]) for cut in (8, 100))
    assert "more bytes follow" in cli.refusal(stream * 2)
    assert all("cannot be read" in cli.refusal(saved(form)[:-20]) for form in ("parquet", "arrow"))
    assert "standard input: it is empty" in cli.refusal(b"")
    assert "--delimiter does not apply" in cli.refusal(stream, "--delimiter", ";")
    assert "put FILE URL" in cli.run("put", "scratch://t", "t.csv", status=1)[1]


@pytest.mark.parametrize("form", ["arrow", "arrows"])
@pytest.mark.slow
@pytest.mark.seconds(5)
def test_compressed_arrow_with_dictionaries_and_damage(cli, form):
    table = pa.table({"a": pa.array(["x", None, "y"]).dictionary_encode()})
    data = saved(form, table, options=pa.ipc.IpcWriteOptions(compression="lz4"))
    assert cli.put(data)[0].to_pydict() == table.to_pydict()
    # The highest byte of each length and offset.
    for at in range(15, len(data), 8):
        done = subprocess.run([*cli.command, "put", "-", "scratch://damaged"], input=data[:at] + b"@" + data[at + 1:], capture_output=True)
        assert done.returncode in (0, 1) and b"panicked" not in done.stderr, (at, done.stderr)


def test_int96_keeps_distant_years(cli):
    end = datetime.datetime(9999, 12, 31)
    table = pa.table({"in": [{"a": 1, "b": [end]}], "at": [end]})
    assert cli.put(saved("parquet", table, use_deprecated_int96_timestamps=True, store_schema=False))[0].to_pydict() == table.to_pydict()


def test_a_dataset_from_put_to_rm(cli):
    url = "scratch://life/t"
    printed, _ = cli.run("put", "-", url, "--ttl", "2h", "--redundancy", "1", "--mode", "create", stdin="a\n1\n")
    assert re.fullmatch(rf"1 row \(.*\) written to {url}, redundancy 1, expires .*Z\n", printed)
    [entry] = json.loads(cli.run("ls", "scratch://life/", "--json")[0])
    dataset = entry["dataset"]
    assert dataset["expires_ms"] - dataset["modified_ms"] == pytest.approx(7_200_000, abs=60_000)
    for words in (["ls", "scratch://life/"], ["stats"], ["stats", "--cluster"]):
        [line] = [line for line in cli.run(*words)[0].splitlines() if url in line]
        assert all(text in line for text in (dataset["owner"], "healthy", printed.split("expires ")[1].strip()))
    row = json.loads(cli.run("ls", "scratch://life/", "--format", "json")[0])
    assert all(row[key] == dataset[key] for key in ("owner", "rows", "size_bytes", "health"))

    assert "already exists" in cli.run("put", "-", url, "--mode", "create", stdin="a\n2\n", status=1)[1]
    append = ("put", "-", url, "--mode", "append", "--token", "monday")
    assert json.loads(cli.run(*append, "--json", stdin="a\n3\n")[0])["rows"] == 1
    assert "nothing written" in cli.run(*append, stdin="a\n3\n")[0]
    assert sorted(cli.server.scan(url)["a"].to_pylist()) == [1, 3]
    assert cli.run("rm", url)[0].startswith("1 dataset")
    assert url in cli.run("rm", url, status=1)[1]


def test_a_prefix_is_removed_only_recursively(cli):
    url = f"{cli.root}events/"
    for rows in ("a\n1.5\n", "a\n2\n"):
        cli.run("put", "-", url, "--mode", "append", stdin=rows)
    assert "recursive" in cli.run("rm", url, status=1)[1]
    assert sorted(pq.read_table(cli.out / "events")["a"].to_pylist()) == [1.5, 2.0]
    assert cli.run("rm", url, "--recursive")[0].startswith("2 objects")
    assert not list(cli.out.glob("events/*"))


def test_sql_says_what_it_wrote(cli):
    script = f"CREATE TABLE s AS SELECT 1 AS a; /**/ insert into s VALUES (2), (3); COPY (FROM s WHERE a > 9) TO '{cli.root}s.parquet'; DROP TABLE s"
    assert cli.run("sql", script)[0].splitlines() == ["1 row written", "2 rows written", "0 rows written", "done"]


def test_a_bar_and_ctrl_c_while_the_pipe_is_open(cli):
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 100))
    command = [*cli.command, "put", "-", f"{cli.root}interrupted.parquet"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=theirs, env={**os.environ, "TERM": "xterm"}) as put, open(ours, "rb", 0) as terminal:
        os.close(theirs)
        put.stdin.write(saved("arrows")[:-8])
        put.stdin.flush()
        shown = b""
        while b"KiB  sending" not in shown:
            shown += terminal.read(1000)
        put.send_signal(signal.SIGINT)
        assert put.wait(timeout=60) == 130
    assert not (cli.out / "interrupted.parquet").exists()


def test_a_refusal_does_not_wait_for_the_pipe(cli):
    command = [*cli.command, "put", "-", f"file://{cli.out.parent}/outside.parquet"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as put:
        with contextlib.suppress(BrokenPipeError):
            put.stdin.write(saved("arrows")[:-8])
        assert put.wait(timeout=60) == 1 and b"--writable" in put.stderr.read()


def test_the_commands_of_the_page(cli, tmp_path):
    [block] = re.findall(r"```text\n(flightcache put .*?)```", (ROOT / "docs/guides/writing.md").read_text(), re.DOTALL)
    (tmp_path / "zones.csv").write_bytes(saved("csv"))
    (tmp_path / "events.jsonl.gz").write_bytes(gzip.compress(saved("jsonl")))
    env = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}", "FLIGHTCACHE_SERVER": cli.server.uri}
    (cli.out / "page").mkdir(exist_ok=True)
    (cli.out / "page/2015.csv").write_bytes(saved("csv"))
    block = re.sub("s3://lake/(out|weather)/", f"{cli.root}page/", block)
    subprocess.run(["bash", "-euo", "pipefail", "-c", block], cwd=tmp_path, env=env, check=True)
    assert cli.server.scan("scratch://weather_2015").to_pydict() == TABLE.to_pydict()
