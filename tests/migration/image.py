"""The image of stack.yml: Debian's PostgreSQL, and a web server that writes to it."""

import io
import tarfile
from pathlib import Path
from typing import Final

from tests.applications.images import LAYERS

NAME: Final = "localhost:5999/app:1"
SETTINGS: Final = "ENV PATH=/usr/lib/postgresql/bin:/usr/bin PGDATA=/var/lib/postgresql/data"
_DATABASE: Final = """set -e
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --no-sync --auth md5 --pwfile /run/secrets/password
    echo 'host all all all md5' >>"$PGDATA/pg_hba.conf"
    echo 'create table rows (id int, note text)' | postgres --single postgres
fi
exec postgres -c 'listen_addresses=*' -c unix_socket_directories= -c shared_buffers=8MB
"""
_QUERY: Final = """#!/bin/sh
export PGPASSWORD="$(cat /run/secrets/password)" PGCONNECT_TIMEOUT=20 PGSSLMODE=disable PGGSSENCMODE=disable
printf 'Content-Type: text/plain\\r\\n\\r\\n%s' "$(psql -h db -U postgres -qAtc "{query}" 2>&1)"
"""
_FILES: Final = {
    "database": _DATABASE,
    "www/cgi-bin/add": _QUERY.format(
        query="insert into rows values ($QUERY_STRING, '$(cat /note)') returning id"
    ),
    "www/cgi-bin/rows": _QUERY.format(query="select id from rows where note = '$(cat /note)'"),
}


def write(archive: Path) -> None:
    """Write the image's file system, for `docker import`."""
    with tarfile.open(archive, "w") as tar:
        written = {"./var/lib/postgresql/data"}
        for name in ("postgres", "base"):  # an archive may have each path once, so the upper layer is first
            with tarfile.open(LAYERS / f"{name}.tar") as layer:
                for each in layer:
                    if each.name not in written:
                        tar.addfile(each, layer.extractfile(each) if each.isreg() else None)
                        written.add(each.name)
        tar.add("/bin/busybox", "usr/bin/busybox")
        data = tarfile.TarInfo("var/lib/postgresql/data")
        data.type, data.mode, data.uid, data.gid = tarfile.DIRTYPE, 0o700, 999, 999
        tar.addfile(data)
        for name, text in _FILES.items():
            file = tarfile.TarInfo(name)
            file.size, file.mode = len(text), 0o755
            tar.addfile(file, io.BytesIO(text.encode()))
