"""Checks of how a program was built."""

import json
import os
import subprocess

PROGRAMS = ("flightcache", "flightcache-server", "flightcache-bench")
ALLOCATOR_SETTINGS = {"background_thread": True, "dirty_decay_ms": 1000, "muzzy_decay_ms": 0, "tcache_max": 4096, "cache_oblivious": False}


def allocator_settings(program, override=""):
    """The values in effect, from the statistics that jemalloc prints at exit."""
    env = {**os.environ, "_RJEM_MALLOC_CONF": f"{override}stats_print:true,stats_print_opts:Jmdablxeh"}
    printed = subprocess.run([program, "--version"], env=env, capture_output=True, text=True, check=True).stderr
    options = json.loads(printed)["jemalloc"]["opt"]
    return {name: options[name] for name in ALLOCATOR_SETTINGS}


def is_dev_build(path):
    """Only the profile `dev` compiles in the standard library's checks of unsafe calls, and with them their messages."""
    return b"unsafe precondition(s) violated" in path.read_bytes()
