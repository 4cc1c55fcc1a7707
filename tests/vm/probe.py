"""The task of the service `probe`: an HTTP server that records how it is stopped. Runs in the guest."""

import http.server
import os
import signal
import socket
import threading
import time
import urllib.request
from pathlib import Path

FOLDER = Path("/srv/probe")
CLEANUP_S = 3


def record_event(text):
    with (FOLDER / "events").open("a") as file:
        print(text, file=file)


def clean_up():
    """Use DNS and the encrypted network late in the grace period, as a real program's cleanup would."""
    time.sleep(CLEANUP_S)
    socket.gethostbyname("web")
    record_event("name resolved")
    urllib.request.urlopen(f"http://{(FOLDER / 'peer').read_text()}:8000/", timeout=20).close()
    record_event("peer answered")


def main():
    awaited = {signal.SIGTERM, signal.SIGUSR1}
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    os.chdir(FOLDER)
    server = http.server.ThreadingHTTPServer(("", 8000), http.server.SimpleHTTPRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    record_event(signal.sigwait(awaited).name)
    clean_up()
    for each in signal.sigpending():
        record_event(each.name)


if __name__ == "__main__":
    main()
