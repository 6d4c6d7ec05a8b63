"""Issues keys, and verifies AWS Signature Version 4."""

import hashlib
import hmac
import itertools
import re
import time
import urllib.parse
from dataclasses import dataclass

from .mock import Refusal

AUTHORIZATION = re.compile(r"AWS4-HMAC-SHA256 Credential=([^/]+)/(\d{8})/([^/]+)/([^/]+)/aws4_request, ?SignedHeaders=([^,]+), ?Signature=(\w{64})")


def timestamp(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def sha256(data):
    return hashlib.sha256(data).hexdigest()


@dataclass(eq=False)
class Keys:
    principal: str
    id: str
    secret: str
    token: str | None
    expires: float | None
    # Tests set this. No signature is refused by the clock, which a busy machine would make a matter of luck.
    is_expired: bool = False

    @property
    def env(self):
        return {"AWS_ACCESS_KEY_ID": self.id, "AWS_SECRET_ACCESS_KEY": self.secret, "AWS_SESSION_TOKEN": self.token}

    @property
    def options(self):
        """As a source and a profile name them."""
        return {name.lower(): value for name, value in self.env.items() if value}


class Iam:
    def __init__(self):
        self.keys = {}
        self.numbers = itertools.count()
        # The lifetime of temporary keys, in seconds.
        self.lifetime = 3600
        # The parts of all secrets. A part is recognized in a secret that was cut short or percent-encoded.
        self.secret_parts = []

    def secret(self, parts=3):
        """A new secret, with the punctuation of Base64."""
        new = [sha256(str(next(self.numbers)).encode())[:12] for _ in range(parts)]
        self.secret_parts += new
        return "/+".join(new) + "="

    def user(self, principal):
        return self.add(Keys(principal, f"AKIA{next(self.numbers):016}", self.secret(), None, None))

    def session(self, principal):
        return self.add(Keys(principal, f"ASIA{next(self.numbers):016}", self.secret(), self.secret(40), time.time() + self.lifetime))

    def add(self, keys):
        self.keys[keys.id] = keys
        return keys

    def expire_sessions(self):
        for keys in list(self.keys.values()):
            keys.is_expired = keys.token is not None

    def verify(self, request, services, token_header="x-amz-security-token"):
        """Sets the request's `keys` and `region`, or raises the refusal that S3 has for the fault."""
        parsed = AUTHORIZATION.fullmatch(request.headers.get("authorization", ""))
        if not parsed:
            raise Refusal(403, "AccessDenied", "Access Denied")
        key_id, day, region, service, signed, signature = parsed.groups()
        keys, token = self.keys.get(key_id), request.headers.get(token_header)
        if not keys or (keys.token and not token):
            raise Refusal(403, "InvalidAccessKeyId", "No such access key is on record.", AWSAccessKeyId=key_id)
        if token != keys.token:
            raise Refusal(400, "InvalidToken", "The token is not valid.", **{"Token-0": token})
        if keys.is_expired:
            raise Refusal(400, "ExpiredToken", "The token has expired.", **{"Token-0": token})
        if service not in services:
            raise Refusal(400, "AuthorizationHeaderMalformed", f"The service '{service}' is wrong.")
        if not {name for name in request.headers if name.startswith("x-amz-") or name in ("host", "content-md5")} <= set(signed.split(";")):
            raise Refusal(403, "AccessDenied", "Some headers are not signed.")
        canonical = canonical_request(request, signed)
        scope = [day, region, service, "aws4_request"]
        key = f"AWS4{keys.secret}".encode()
        for part in [*scope, "\n".join(["AWS4-HMAC-SHA256", request.headers["x-amz-date"], "/".join(scope), sha256(canonical.encode())])]:
            key = hmac.digest(key, part.encode(), "sha256")
        if key.hex() != signature:
            raise Refusal(403, "SignatureDoesNotMatch", "The signature differs from the one calculated.", CanonicalRequest=canonical)
        request.keys, request.region = keys, region


def canonical_request(request, signed):
    def encoded(text, safe=""):
        return urllib.parse.quote(text, safe=safe)

    query = "&".join(f"{name}={value}" for name, value in sorted((encoded(name), encoded(value)) for name, value in request.query.items()))
    headers = "".join(f"{name}:{' '.join(request.headers.get(name, '').split())}\n" for name in signed.split(";"))
    payload = "UNSIGNED-PAYLOAD" if request.headers.get("x-amz-content-sha256") == "UNSIGNED-PAYLOAD" else sha256(request.body)
    return "\n".join([request.method, encoded(request.path, "/"), query, headers, signed, payload])
