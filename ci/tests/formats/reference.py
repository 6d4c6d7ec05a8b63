"""How a request names a table and one of its snapshots."""

import json
from dataclasses import dataclass


@dataclass(frozen=True)
class Reference:
    """A table's URL or name, and optionally a version or a timestamp."""

    url: str
    version: int | str | None = None
    timestamp: str | None = None

    @property
    def snapshot(self):
        """The keys of a scan that choose the snapshot."""
        return {key: value for key, value in [("version", self.version), ("timestamp", self.timestamp)] if value is not None}

    @property
    def text(self):
        """What an action takes as its `url`."""
        return json.dumps({"url": self.url} | {key: str(value) for key, value in self.snapshot.items()}) if self.snapshot else self.url

    @property
    def sql(self):
        table = f"'{self.url}'" if "://" in self.url else self.url
        return table + "".join(f" {key.upper()} AS OF {value!r}" for key, value in self.snapshot.items())
