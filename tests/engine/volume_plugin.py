"""A Docker volume plugin for directories: `volume_plugin.py NAME DIRECTORY`."""

import json
import os
import socketserver
import sys
from http.server import BaseHTTPRequestHandler

name, root = sys.argv[1:]


def describe(volume):
    return {"Name": volume, "Mountpoint": f"{root}/{volume}"}


def answer(call, volume):
    if call == "Activate":
        return {"Implements": ["VolumeDriver"]}
    if call == "List":
        return {"Volumes": list(map(describe, os.listdir(root)))}
    if call == "Create":
        os.makedirs(f"{root}/{volume}", exist_ok=True)
    if volume and not os.path.isdir(f"{root}/{volume}"):
        return {"Err": "no such volume"}
    return {"Volume": describe(volume), "Capabilities": {"Scope": "local"}, **describe(volume)}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])) or "null") or {}
        body = json.dumps(answer(self.path.rpartition(".")[2], request.get("Name"))).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


os.makedirs(root, exist_ok=True)
os.makedirs("/run/docker/plugins", exist_ok=True)
with socketserver.ThreadingUnixStreamServer(f"/run/docker/plugins/{name}.sock", Handler) as server:
    print("ready", flush=True)
    server.serve_forever()
