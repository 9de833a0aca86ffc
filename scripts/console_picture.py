"""Takes the picture of the console for the README. Needs root, and the packages chromium, fonts-inter and pngquant.

A real engine runs the containers, in a network namespace of its own. Their images are busybox under other names, and
shell scripts play their programs.
"""

import subprocess
import tempfile
from pathlib import Path

from tests.support.clients.browser import Browser
from tests.support.commands.console import serving
from tests.support.engine import ROOT, Engine, running_engine

PICTURE = ROOT / "docs/images/console.png"
BYTES_MAX = 150_000
SAMPLES = 10
"""The picture is taken when the lines of CPU and memory have this many points."""

SERVER = """
trap 'exit 0' TERM
cache=$(head -c {megabytes}000000 /dev/zero | tr '\\0' x)
while :; do
  echo "GET /api/orders/$RANDOM 200 $((RANDOM % 40 + 3))ms"
  i=$((RANDOM % {load})); while [ $i -gt 0 ]; do i=$((i - 1)); done
  sleep 2
done
"""
WORKER = """
echo 'worker 2.4.1 starting, queue "orders"'
echo 'connecting to broker:5672'
echo 'FATAL: access refused for user "shop"'
exit 1
"""
EXPORT = """
echo 'exporting invoices of November'
echo 'loading 1,204,331 rows'
exec tail /dev/zero
"""


def run(engine: Engine, name: str, image: str, script: str, *options: str) -> None:
    engine.cli("tag", "busybox", image)
    engine.cli("run", "--detach", f"--name={name}", *options, image, "sh", "-c", script)


def deploy(engine: Engine) -> None:
    """Run a Compose project whose worker fails, a pod, a job that runs out of memory, and one that is stopped."""

    def service(name: str, image: str, script: str, *options: str) -> None:
        labels = ("--label=com.docker.compose.project=shop", f"--label=com.docker.compose.service={name}")
        run(engine, f"shop-{name}-1", image, script, "--network=shop_default", *labels, *options)

    engine.cli("network", "create", "shop_default")
    healthy = ("--health-cmd=true", "--health-interval=5s")
    service("db", "postgres:17", SERVER.format(megabytes=46, load=9000), "-p127.0.0.1:5432:5432", *healthy)
    service("api", "shop/api:2.4.1", SERVER.format(megabytes=28, load=32000), "-p8080:8080", *healthy)
    service("web", "nginx:1.27", SERVER.format(megabytes=6, load=16000), "-p80:80", "-p443:443")
    pod = ("--label=io.kubernetes.pod.namespace=monitoring", "--label=io.kubernetes.pod.name=prometheus-0")
    for name, image, megabytes in (("prometheus", "prom/prometheus:v3.5.0", 38), ("thanos", "thanos:v0.39.2", 12)):
        script = SERVER.format(megabytes=megabytes, load=20000)
        label = f"--label=io.kubernetes.container.name={name}"
        run(engine, f"k8s_{name}_prometheus-0_monitoring", image, script, *pod, label)
    run(engine, "adminer", "adminer:5", SERVER.format(megabytes=1, load=1))
    engine.cli("stop", "adminer")
    run(engine, "invoice-export", "shop/tools:2.4.1", EXPORT, "--memory=64m", "--memory-swap=64m")
    engine.cli("wait", "invoice-export")
    service("worker", "shop/worker:2.4.1", WORKER, "--restart=on-failure:3")


def main() -> None:
    with running_engine() as engine, tempfile.TemporaryDirectory() as folder:
        engine.hostname = "web-1"
        engine.restart()
        deploy(engine)
        screenshot = Path(folder, "console.png")
        with serving(engine) as url, Browser(Path(folder, "profile")) as browser:
            browser.open(url, width=1280, height=720, scale=2)
            enough = f"[...page.live.values()].some((container) => container.cpu.length >= {SAMPLES})"
            engine.wait_for(lambda: browser.run(enough), 120)
            browser.picture(screenshot)
        engine.cli("rm", "--force", *engine.out("ps", "--all", "--quiet").split())
        PICTURE.parent.mkdir(exist_ok=True)
        subprocess.run(["pngquant", "--force", "--nofs", "--strip", "--output", PICTURE, screenshot], check=True)
    if PICTURE.stat().st_size > BYTES_MAX:
        raise SystemExit(f"{PICTURE} has more than {BYTES_MAX} bytes")


if __name__ == "__main__":
    main()
