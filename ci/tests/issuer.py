"""An OpenID Connect provider on loopback: its discovery document, its key, and tokens signed with RS256."""

import base64
import http.server
import json
import subprocess
import threading
import time


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def openssl(*arguments, data=None):
    return subprocess.run(["openssl", *arguments], input=data, check=True, capture_output=True).stdout


class Issuer:
    def __init__(self, directory):
        self.key = directory / "issuer.key"
        openssl("genrsa", "-out", self.key, "2048")
        modulus = bytes.fromhex(openssl("rsa", "-in", self.key, "-noout", "-modulus").decode().split("=")[1])
        documents = {"/keys": {"keys": [{"kty": "RSA", "kid": "first", "use": "sig", "alg": "RS256", "n": encode(modulus), "e": "AQAB"}]}}

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                body = json.dumps(documents.get(self.path)).encode()
                self.send_response(200 if self.path in documents else 404)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        self.http = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        root = f"http://127.0.0.1:{self.http.server_port}"
        self.url = f"{root}/pool"
        documents["/pool/.well-known/openid-configuration"] = {"issuer": self.url, "jwks_uri": f"{root}/keys"}
        threading.Thread(target=self.http.serve_forever, args=[0.05], daemon=True).start()

    def token(self, claims):
        """A valid token with these claims. None removes a claim."""
        claims = {"iss": self.url, "aud": "flightcache", "sub": "ann", "exp": int(time.time()) + 3600} | claims
        parts = [{"alg": "RS256", "kid": "first"}, {name: value for name, value in claims.items() if value is not None}]
        message = ".".join(encode(json.dumps(part).encode()) for part in parts)
        return f"{message}.{encode(openssl('dgst', '-sha256', '-sign', self.key, data=message.encode()))}"

    def stop(self):
        self.http.shutdown()
        self.http.server_close()
