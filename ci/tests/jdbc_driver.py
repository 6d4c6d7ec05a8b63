"""The JDBC drivers of Flight SQL and PostgreSQL, and a JVM that makes calls with one."""

import decimal
import fcntl
import json
import os
import pathlib
import shutil
import subprocess

import pytest

SOURCES = pathlib.Path(__file__).parent / "jdbc"
# The last two options save start-up time.
JAVA = ["java", "--add-opens=java.base/java.nio=ALL-UNNAMED", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
GROUPS = {"flight-sql-jdbc-driver": "org.apache.arrow", "postgresql": "org.postgresql"}


def jar(version, artifact="flight-sql-jdbc-driver"):
    """The driver's file, from Maven's repository. Skips the test where it cannot be had."""
    missing = [program for program in ("java", "mvn") if shutil.which(program) is None]
    if missing:
        pytest.skip(f"the JDBC driver is not tested: there is no {' and no '.join(missing)} here")
    directory = pathlib.Path(os.environ["CARGO_TARGET_DIR"]) / "jdbc"
    directory.mkdir(parents=True, exist_ok=True)
    # Other workers may be fetching it too.
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        driver = directory / f"{artifact}-{version}.jar"
        if not driver.exists():
            goal = ["dependency:copy-dependencies", f"-Dgroup={GROUPS[artifact]}", f"-Dartifact={artifact}", f"-Ddriver={version}",
                    f"-DoutputDirectory={directory}"]
            fetch = ["mvn", "--quiet", "--batch-mode", "--file", SOURCES / "pom.xml", *goal]
            fetched = subprocess.run(fetch, capture_output=True, text=True, timeout=600, check=False)
            if fetched.returncode:
                pytest.skip(f"the JDBC driver is not tested: it cannot be had: {fetched.stdout[:500]}")
    return driver


class JdbcError(Exception):
    """A Java exception, with its causes."""


class Jvm:
    """Runs `jdbc/Calls.java`. Its time zone is not UTC, as on most analysts' machines."""

    def __init__(self, version, artifact="flight-sql-jdbc-driver"):
        self.version = version
        command = [*JAVA, "-Duser.timezone=Asia/Kolkata", "-cp", jar(version, artifact), SOURCES / "Calls.java"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")

    def __call__(self, *words):
        print(*words, sep="\t", file=self.process.stdin, flush=True)
        answer = json.loads(self.process.stdout.readline(), parse_float=decimal.Decimal)
        if "error" in answer:
            raise JdbcError(answer["error"])
        return answer["result"]

    def stop(self):
        self.process.communicate(timeout=60)
