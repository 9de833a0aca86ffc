"""Builds and runs real applications: `make trial NAME=applications PART=builds`.

apt, pip and npm fetch the packages first, with this machine's own settings. The builds then get them from a server on
the loopback of the engine's network namespace. Takes some minutes; the folder in the argument keeps the packages.
"""

import functools
import http.server
import subprocess
import sys
import threading
import time
from pathlib import Path

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, running_engine
from tests.support.network.neighbour_host import standing_in

SERVER = "http://127.0.0.1:8000"
FETCH = """
. /etc/os-release
mirror=$(apt-get indextargets --format '$(REPO_URI)' "Release: $VERSION_CODENAME" | head -n 1)
mmdebstrap --quiet --variant=apt "$VERSION_CODENAME" debian.tar "$mirror"
mkdir -p debs/partial && tar -xOf debian.tar ./var/lib/dpkg/status > status
apt-get install -qq --download-only --no-install-recommends -o Dir::State::status="$PWD/status" \\
    -o Dir::Cache::archives="$PWD/debs" -o Debug::NoLocking=1 python3-venv nodejs gcc libc6-dev make jq
(cd debs && for f in *%3a*; do mv "$f" "$(echo "$f" | sed s/%3a/-/)"; done)
(cd debs && dpkg-scanpackages . > Packages)
python3 -m pip download --quiet --dest wheels flask
npm pack --silent npm@10.8.2 lodash@4.17.21
touch complete
"""
APT = """RUN --mount=type=cache,target=/var/cache/apt,sharing=locked \\
    --mount=type=cache,target=/var/lib/apt,sharing=locked \\
    apt-get update && apt-get install -y --no-install-recommends"""
APPLICATIONS = {
    "debian": {"Dockerfile": f"""FROM scratch
ADD --unpack=true {SERVER}/debian.tar /
RUN echo "deb [trusted=yes] {SERVER}/debs ./" > /etc/apt/sources.list
{APT} jq
CMD jq -rn '"hello" + " debian"'
"""},
    "python": {"requirements.txt": "flask\n", "app.py": """import flask
app = flask.Flask("app")
app.get("/")(lambda: "hello python")
print(app.test_client().get("/").text)
""", "Dockerfile": f"""# syntax=docker/dockerfile:1
FROM debian
{APT} python3-venv
RUN useradd --create-home app
USER app
WORKDIR /home/app
RUN --mount=type=bind,source=requirements.txt,target=requirements.txt <<END
python3 -m venv venv
venv/bin/pip install --no-index --find-links {SERVER}/wheels/ -r requirements.txt
END
COPY --chown=app . .
CMD ["venv/bin/python", "app.py"]
"""},
    "node": {
        "package.json": f'{{"dependencies": {{"lodash": "{SERVER}/lodash-4.17.21.tgz"}}}}',
        "index.js": 'console.log(require("lodash").lowerCase("helloNode"))',
        "Dockerfile": f"""FROM debian
{APT} nodejs
ADD --unpack=true {SERVER}/npm-10.8.2.tgz /opt/npm/
RUN ln -s /opt/npm/package/bin/npm-cli.js /usr/local/bin/npm
WORKDIR /app
COPY package*.json ./
RUN --mount=type=cache,target=/root/.npm npm install --no-audit --no-update-notifier
COPY --link . .
CMD ["node", "index.js"]
"""},
    "c": {"hello.c": '#include <stdio.h>\nint main(void) { puts("hello c"); }\n', "Dockerfile": f"""FROM debian AS make
{APT} gcc libc6-dev make
COPY hello.c .
RUN make hello LDFLAGS=-static
FROM scratch
COPY --from=make /hello /
ENTRYPOINT ["/hello"]
"""},
}  # fmt: skip


def try_application(engine: Engine, name: str, folder: Path) -> None:
    """Build twice: the second time everything is cached, so the image is the same."""
    images, times = set(), []
    for _ in range(2):
        begun = time.monotonic()
        engine.cli("build", "--network=host", "-t", name, str(folder), timeout_s=900)
        times.append(f"{time.monotonic() - begun:.1f} s")
        images.add(engine.out("images", "-q", name))
    assert len(images) == 1
    assert engine.out("run", "--rm", name) == f"hello {name}"
    print(f"{name}: built in {times[0]}, again in {times[1]}", flush=True)


def main(work: Path) -> None:
    work.mkdir(parents=True, exist_ok=True)
    if not (work / "complete").exists():
        subprocess.run(("/bin/sh", "-ec", FETCH), cwd=work, check=True)
    with running_engine() as engine:
        install_buildx(engine)
        with standing_in(engine.name):
            handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=work)
            server = http.server.ThreadingHTTPServer(("127.0.0.1", 8000), handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for name, files in APPLICATIONS.items():
            try_application(engine, name, write(work / name, files))
        settled_without_leaks(engine, besides=TRASH)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
