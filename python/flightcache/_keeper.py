"""Supervises one server of :func:`flightcache.open`, and stops it once no process has used it for a while.

This script imports nothing from the package. Its arguments are the server's directory, the idle timeout in seconds, the
descriptor of the locked file ``running``, and the server's command.

Each client holds a shared lock on the file ``clients``, which the operating system releases however the client ends. The keeper
holds that lock exclusively while the server stops, so a new client waits, and then starts another server. The keeper also stops
the server when the file ``pid`` is removed.
"""

import fcntl
import os
import pathlib
import subprocess
import sys

# Seconds that requests in flight get to finish after the user has stopped the server.
DRAIN_S = 5.0


def keep(directory: pathlib.Path, idle_s: float, running: int, command: list[str]) -> None:
    # The server inherits the lock on `running`, so the lock is held for exactly as long as the server runs.
    server = subprocess.Popen(command, stdout=subprocess.PIPE, pass_fds=[running], text=True)
    os.close(running)
    try:
        watch(server, directory, idle_s)
    finally:
        server.terminate()


def watch(server: subprocess.Popen[str], directory: pathlib.Path, idle_s: float) -> None:
    assert server.stdout is not None
    addresses = dict(word.split("=", 1) for word in server.stdout.readline().split() if "=" in word)
    if not addresses:
        sys.exit(f"(the program's exit status was {server.wait()})")
    (directory / "pid").write_text(str(server.pid))
    (directory / "admin").write_text(addresses["admin"])
    (directory / "location.new").write_text(addresses["flight"])
    (directory / "location.new").rename(directory / "location")
    # Close standard output to signal that startup has finished. The client that launched this supervisor process waits for that.
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    step_s = min(0.25, idle_s / 4)
    unused_s = 0.0
    with (directory / "clients").open() as clients:
        while is_running(server, step_s):
            if os.fstat(clients.fileno()).st_nlink == 0:
                # The directory was removed. A graceful shutdown could write into a new server's directory at the same path.
                server.kill()
            elif not (directory / "pid").exists():
                server.terminate()
                if is_running(server, DRAIN_S):
                    server.kill()
            try:
                fcntl.flock(clients, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                unused_s = 0.0
                continue
            unused_s += step_s
            if unused_s >= idle_s:
                server.terminate()
                server.wait()
            fcntl.flock(clients, fcntl.LOCK_UN)


def is_running(server: subprocess.Popen[str], after_s: float) -> bool:
    try:
        server.wait(after_s)
    except subprocess.TimeoutExpired:
        return True
    return False


if __name__ == "__main__":
    # The parent exits at once, so the client is left with no child process to reap.
    if os.fork() == 0:
        keep(pathlib.Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
