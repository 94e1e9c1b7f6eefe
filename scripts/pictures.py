#!/usr/bin/env python3
"""Takes the screenshots of the dashboard for the manual.

    pictures.py EXECUTABLE [DIR]

It runs three servers and an S3 server, plays a week of writes while it moves their clock forward, and then saves the
unedited pages from Chromium in DIR, which defaults to docs/pictures. The keys and the latencies in the charts are made
up. Everything else on the pages is what the servers did.

EXECUTABLE must include etcd and have the fault-injection feature, as target/embedded/quorate does. The script needs
root, chromedriver, and the moto that `make pypi` installs. It runs in its own namespaces, so it cannot reach other
machines, and leaves no processes, mounts or other files behind. Run it on an idle machine, because the charts end with
real samples.
"""

import base64
import http.client
import json
import math
import os
import random
import shutil
import ssl
import struct
import subprocess
import sys
import time
import urllib.parse
import urllib.request
import zlib
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
MOTO_PYTHON = REPOSITORY / "target/tools/pypi/bin/python3"
# A private tmpfs, which holds all files except the pictures.
WORK = Path("/run")
MINUTE, HOUR, DAY = 60, 3600, 86400
WAIT_TIMEOUT = 300
PAGE_WIDTH = 1280
CROP_MARGIN = 8

TOKEN = "4f1c9be2a7d3508c6e12f0b94d7a3c85"
S3_ADDRESS = "10.0.0.10"
CONFIG = f"""\
server: [https://10.0.0.1:9345, https://10.0.0.2:9345, https://10.0.0.3:9345]
token: {TOKEN}
dashboard: true
metrics-bind-address: 0.0.0.0
etcd-quota-backend-bytes: 1GiB
etcd-snapshot-compress: true
etcd-snapshot-retention: 14
etcd-archive-interval: 1s
etcd-s3: true
etcd-s3-endpoint: http://{S3_ADDRESS}:9000
etcd-s3-bucket: etcd-snapshots
etcd-s3-folder: prod
etcd-s3-access-key: example
etcd-s3-secret-key: example
etcd-s3-archive: true
"""
# Runs moto on the servers' clock, because the dashboard shows the modification times of uploads.
S3_SERVER = f"""
import datetime, os, pathlib, moto.s3.models, moto.server
clock, real_now = pathlib.Path(os.environ["QUORATE_TEST_CLOCK_FILE"]), moto.s3.models.utcnow
moto.s3.models.utcnow = lambda: real_now() + datetime.timedelta(seconds=int(clock.read_text()))
moto.server.main(["--host", "{S3_ADDRESS}", "--port", "9000"])
"""
SNAPSHOT_INTERVAL = 12 * HOUR
# The servers take their scheduled snapshots this far apart.
SNAPSHOT_STAGGER = 2 * MINUTE
SAMPLE_INTERVAL = 20 * MINUTE

SERVICES = "accounts billing cart catalog checkout gateway inventory mailer orders payments search shipping".split()
DATABASE_KEY = "/config/checkout/database"
DATABASE = {"host": "db-1.internal", "port": 5432, "database": "checkout", "max_connections": 50, "timeout": "5s"}


def run(*command):
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def start_process(name, command, **variables):
    with open(WORK / f"{name}.log", "a") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | variables)


def wait_for(description, condition):
    """Calls `condition` until it returns a true value, and returns that value. Connection errors count as false."""
    deadline, failure = time.monotonic() + WAIT_TIMEOUT, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, http.client.HTTPException) as error:
            failure = error
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {description}") from failure


def fetch(url, method="GET", body=None):
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data, method=method), timeout=WAIT_TIMEOUT) as response:
        return response.read().decode()


def start_bucket():
    start_process("s3", [MOTO_PYTHON, "-c", S3_SERVER])
    wait_for("the bucket", lambda: fetch(f"http://{S3_ADDRESS}:9000/etcd-snapshots", "PUT") is not None)


class Clock:
    """The wall clock that all servers share. It runs at the normal speed between jumps."""

    FILE = WORK / "clock"

    def __init__(self, now):
        self.set(now)

    def set(self, now):
        self.shift = math.ceil(now - time.time())
        # Replace the file atomically, because a server that reads an empty file uses the real time.
        new = self.FILE.with_suffix(".new")
        new.write_text(str(self.shift))
        new.replace(self.FILE)

    def now(self):
        return time.time() + self.shift

    def advance_to(self, later):
        if later > self.now():
            self.set(later)


class Server:
    """A quorate server with its own address, /etc/quorate and /var/lib/quorate."""

    def __init__(self, executable, number):
        self.executable, self.name, self.address = executable, f"node{number}", f"10.0.0.{number}"
        self.root = WORK / self.name
        self.files = self.root / "lib/quorate/server"
        self.history = self.files / "cache/history.json"
        self.process = None
        (self.root / "lib").mkdir(parents=True)
        (self.root / "etc/quorate/config.yaml.d").mkdir(parents=True)
        config = self.root / "etc/quorate/config.yaml"
        config.touch(0o600)
        config.write_text(f"node-name: {self.name}\nnode-ip: {self.address}\n{CONFIG}")
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", self.name, "type", "veth", "peer", "eth0", "netns", self.name)
        run("ip", "link", "set", self.name, "master", "lan", "up")
        run("ip", "-n", self.name, "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ["lo", "eth0"]:
            run("ip", "-n", self.name, "link", "set", device, "up")

    def command(self, *arguments):
        """Returns a command line that runs quorate on this server. `ip netns exec` keeps the mounts private."""
        mounts = f"mount --bind {self.root}/lib /var/lib && mount -t overlay -o lowerdir={self.root}/etc:/etc etc /etc"
        shell = ["sh", "-c", f'{mounts} && exec "$@"', "sh"]
        return ["ip", "netns", "exec", self.name, *shell, self.executable, *arguments]

    def start(self, **variables):
        self.process = start_process(self.name, self.command("server"), **variables)

    def stop(self):
        self.process.terminate()
        self.process.wait(WAIT_TIMEOUT)

    def metric(self, name):
        lines = fetch(f"http://{self.address}:9346/metrics").splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(f"quorate_{name} ")), 0)

    def wait_until_healthy(self):
        names = ['health{condition="healthy"}', "cluster_failures_tolerated"]
        wait_for(f"{self.name} to be healthy", lambda: all(self.metric(name) for name in names))


class Application:
    """Writes the keys of an online shop through etcd's JSON gateway."""

    def __init__(self, server):
        tls = server.files / "tls/etcd"
        context = ssl.create_default_context(cafile=tls / "server-ca.crt")
        context.load_cert_chain(tls / "client.crt", tls / "client.key")
        self.connection = http.client.HTTPSConnection(server.address, 2379, context=context, timeout=WAIT_TIMEOUT)
        self.revision = 0
        self.tenants = 0

    def call(self, method, request):
        self.connection.request("POST", f"/v3/kv/{method}", json.dumps(request))
        response = json.load(self.connection.getresponse())
        if "header" not in response:
            raise RuntimeError(f"etcd rejected a {method} request: {response}")
        self.revision = int(response["header"]["revision"])

    @staticmethod
    def encode(text):
        return base64.b64encode(text.encode()).decode()

    def put(self, values):
        """Writes all keys in one revision."""
        texts = {key: json.dumps(value, indent=2) for key, value in values.items()}
        puts = [{"key": self.encode(key), "value": self.encode(text)} for key, text in texts.items()]
        self.call("txn", {"success": [{"request_put": put} for put in puts]})

    def delete_prefix(self, prefix):
        end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
        self.call("deleterange", {"key": self.encode(prefix), "range_end": self.encode(end)})

    def add_tenants(self, count):
        values = {}
        for _ in range(count):
            self.tenants += 1
            prefix = f"/tenants/{self.tenants:05}"
            values[f"{prefix}/plan"] = {"tier": random.choice(["free", "team"]), "seats": random.randint(1, 80)}
            values[f"{prefix}/shard"] = {"database": f"db-{random.randint(1, 8)}.internal"}
            values[f"{prefix}/public-key"] = base64.b64encode(random.randbytes(1200)).decode()
        self.put(values)

    def populate(self):
        for _ in range(70):
            self.add_tenants(40)
        for service in SERVICES:
            self.put({f"/config/{service}/log-level": "info", f"/config/{service}/replicas": 6})
            self.put({f"/config/gateway/routes/{service}-v{version}": {"service": service} for version in range(1, 5)})
        self.put({DATABASE_KEY: DATABASE})

    def report_load(self):
        number, instance = random.randrange(len(SERVICES)), random.randint(1, 24)
        endpoint = {"address": f"10.1.{number}.{instance}:8080", "load": round(random.random(), 2)}
        self.put({f"/services/{SERVICES[number]}/{instance:02}": endpoint})

    def work(self, now):
        """Makes the writes of one hour. There are more of them in the afternoon, and fewer at the weekend."""
        activity = 0.15 + math.exp(-(((now % DAY / HOUR - 14) / 5) ** 2))
        activity *= random.uniform(0.8, 1.2) * (0.55 if time.gmtime(now).tm_wday >= 5 else 1)
        for _ in range(round(300 * activity)):
            self.report_load()
        self.add_tenants(round(12 * activity) + 1)


class Week:
    """Runs the cluster through the seven days that end in the late morning of the day that starts at `today`."""

    def __init__(self, executable, today):
        self.today = today
        self.begin = today - 6 * DAY
        self.clock = Clock(self.begin - 2 * HOUR)
        start_bucket()
        self.servers = [Server(executable, number) for number in (1, 2, 3)]
        self.database_sizes = {}
        for server in self.servers:
            server.start()
        for server in self.servers:
            server.wait_until_healthy()
            # The schedule starts at this file's modification time, which comes from the real clock.
            os.utime(server.files / "db/etcd/name", (self.begin - HOUR, self.begin - HOUR))
        self.application = Application(self.servers[0])
        self.application.populate()

    def wait_for_archive(self, place):
        def is_archived():
            return self.servers[0].metric(f'archive_revision{{place="{place}"}}') >= self.application.revision

        wait_for(f"the {place} archive", is_archived)

    def take_scheduled_snapshots(self, slot):
        def count(metric):
            return sum(server.metric(f"etcd_snapshot_{metric}_time_seconds") >= slot for server in self.servers)

        for turn in range(len(self.servers)):
            self.clock.advance_to(slot + turn * SNAPSHOT_STAGGER)
            wait_for("a scheduled snapshot", lambda: count("last_good") > turn)
        wait_for("the upload of a snapshot", lambda: count("last_uploaded"))

    def play_hour(self, hour):
        if hour % SNAPSHOT_INTERVAL == 0:
            print(time.strftime("pictures: playing %a %H:%M", time.gmtime(hour)), flush=True)
            self.take_scheduled_snapshots(hour)
        self.clock.advance_to(hour + 6 * MINUTE)
        self.application.work(hour)
        self.wait_for_archive("local")
        self.database_sizes[hour] = [int(server.metric("etcd_db_size_bytes")) for server in self.servers]

    def skip_to(self, later):
        """Moves the clock, and keeps writing for three seconds, because the archive distrusts times after a jump."""
        self.clock.advance_to(later + random.randrange(MINUTE))
        for _ in range(30):
            self.application.report_load()
            time.sleep(0.1)

    def play(self):
        put, node1 = self.application.put, self.servers[0]
        tuned = DATABASE | {"max_connections": 200}
        # Today's events, by hour and minute.
        events = {
            (7, 12): lambda: put({DATABASE_KEY: tuned}),
            (8, 38): lambda: put({"/config/search/replicas": 8}),
            (10, 20): lambda: run(*node1.command("backup", "--name", "pre-deploy")),
            (10, 26): lambda: put({DATABASE_KEY: tuned | {"host": "db-2.internal", "timeout": "30s"}}),
            (10, 31): lambda: self.application.delete_prefix("/config/gateway/routes/"),
            (10, 34): lambda: put({"/config/gateway/log-level": "debug"}),
        }
        for hour in range(self.begin, self.today + 11 * HOUR, HOUR):
            self.play_hour(hour)
            for (event_hour, minute), event in events.items():
                if self.today + event_hour * HOUR == hour:
                    self.skip_to(hour + minute * MINUTE)
                    event()
                    self.wait_for_archive("local")
        self.wait_for_archive("s3")
        self.fill_charts(self.today + 10 * HOUR + 40 * MINUTE)
        self.clock.advance_to(self.today + 10 * HOUR + 47 * MINUTE)

    def fill_charts(self, until):
        """Restarts each server with a week of samples. The database sizes are real, but the latencies are made up."""
        self.clock.advance_to(until)
        for index, server in enumerate(self.servers):
            others = [other.name for other in self.servers if other is not server]
            samples = [
                {
                    "at": at,
                    "db_size": self.database_sizes[at - at % HOUR][index],
                    # etcd reports the latency in buckets. Snapshots compete for the disk.
                    "fsync_ms": 8 if at % SNAPSHOT_INTERVAL == 0 else random.choices([1, 2, 4], [2, 16, 2])[0],
                    "round_trips": {name: random.lognormvariate(-1, 0.12) for name in others},
                }
                for at in range(self.begin, until, SAMPLE_INTERVAL)
            ]
            server.stop()
            server.history.write_text(json.dumps({"version": 1, "samples": samples}))
            server.start(QUORATE_TEST_SAMPLE_MS="20000")
            for running in self.servers:
                running.wait_until_healthy()

        # A server's first sample has no round-trip times, and their chart only shows the servers in the last sample.
        def has_round_trips():
            last = json.loads(self.servers[0].history.read_text())["samples"][-1]
            return last["at"] >= restarted and len(last["round_trips"]) == 2

        restarted = self.clock.now()
        wait_for("a sample with round-trip times", has_round_trips)


class Browser:
    """A headless Chromium that is signed in to a server's dashboard."""

    DRIVER = "http://127.0.0.1:9515"

    def __init__(self, server, directory):
        self.dashboard, self.directory = f"https://{server.address}:9345/ui/", directory
        start_process("chromedriver", ["chromedriver", "--port=9515"])
        wait_for("chromedriver", lambda: fetch(f"{self.DRIVER}/status"))
        flags = ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-background-networking"]
        # Text without coloured edges scales better, and makes smaller files.
        flags.append("--disable-lcd-text")
        wanted = {"acceptInsecureCerts": True, "goog:chromeOptions": {"args": flags}}
        created = fetch(f"{self.DRIVER}/session", "POST", {"capabilities": {"alwaysMatch": wanted}})
        self.session = f"{self.DRIVER}/session/{json.loads(created)['value']['sessionId']}"
        self.call("url", url=self.dashboard)
        self.evaluate(f"secret.value = '{TOKEN}', secret.form.submit()")
        wait_for("the sign-in", lambda: "Sign out" in self.evaluate("document.body.innerText"))

    def call(self, command, **parameters):
        return json.loads(fetch(f"{self.session}/{command}", "POST", parameters))["value"]

    def evaluate(self, expression):
        return self.call("execute/sync", script=f"return {expression}", args=[])

    def devtools(self, command, **parameters):
        return self.call("goog/cdp/execute", cmd=command, params=parameters)

    def set_height(self, height):
        size = {"width": PAGE_WIDTH, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.devtools("Emulation.setDeviceMetricsOverride", **size)

    def open(self, page, texts, query=()):
        """Reloads `page` until it contains all of `texts`."""

        def is_ready():
            self.call("url", url=f"{self.dashboard}{page}?{urllib.parse.urlencode(query)}")
            shown = self.evaluate("document.body.innerText")
            (WORK / "page.log").write_text(shown)
            return all(text in shown for text in texts)

        wait_for(f"{texts} on {self.dashboard}{page}", is_ready)

    def top_of(self, element_id):
        return self.evaluate(f"Math.floor(document.getElementById('{element_id}').getBoundingClientRect().top)")

    def save(self, name, start=None, above=None):
        """Saves the whole page, or the part from the element with the ID `start` up to the element `above`."""
        # A page is at least as high as the window, so shrink the window before measuring the page.
        self.set_height(400)
        height = self.evaluate("document.documentElement.scrollHeight") + 1
        self.set_height(height)

        top = self.top_of(start) - CROP_MARGIN if start else 0
        bottom = self.top_of(above) if above else height
        clip = {"x": 0, "y": top, "width": PAGE_WIDTH, "height": bottom - top, "scale": 1}
        image = recompress(base64.b64decode(self.devtools("Page.captureScreenshot", clip=clip)["data"]))
        (self.directory / name).write_bytes(image)
        print(f"pictures: saved {name}, {len(image) // 1000} kB", flush=True)


def recompress(png):
    """Returns a PNG with the same pixels but without row filters, which makes a page of text a quarter smaller."""
    width, _, depth, colour_type = struct.unpack_from(">IIBB", png, 16)
    if (depth, colour_type) != (8, 2):
        return png
    # The signature and the IHDR chunk come first, and the IEND chunk comes last.
    head, tail = png[:33], png[-12:]
    offset, compressed = len(head), b""
    while offset < len(png):
        length, kind = struct.unpack_from(">I4s", png, offset)
        if kind == b"IDAT":
            compressed += png[offset + 8 : offset + 8 + length]
        offset += length + 12
    filtered, plain, stride = zlib.decompress(compressed), bytearray(), 1 + 3 * width
    # Each row gets a black pixel on its left, so that every pixel has neighbours.
    previous = bytes(3 + 3 * width)
    for start in range(0, len(filtered), stride):
        kind, row = filtered[start], bytearray(3) + filtered[start + 1 : start + stride]
        for x in range(3, len(row)):
            left, up, corner = row[x - 3], previous[x], previous[x - 3]
            paeth = left if up == corner else min(left, up, corner, key=lambda near: abs(left + up - corner - near))
            row[x] = (row[x] + (0, left, up, (left + up) // 2, paeth)[kind]) % 256
        plain += b"\0" + row[3:]
        previous = row
    chunk = b"IDAT" + zlib.compress(plain, 9)
    return head + struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) + tail


def take_pictures(week, directory):
    browser = Browser(week.servers[0], directory)
    browser.open("", ["Healthy: 3 of 3", "Round-trip time"])
    browser.save("overview.png")
    # The filters keep the two lists short enough to show the whole page.
    browser.open("snapshots", ["good and can be restored", "Last upload to S3: 10:2"], {"where": "S3"})
    browser.save("snapshots.png")
    today = {"from": week.today * 1000, "to": (week.today + DAY) * 1000 - 1}
    browser.open("timeline", ["no gaps", "keys back"], {"prefix": "/config/"} | today)
    browser.save("timeline.png")
    browser.save("changes.png", start="changes", above="windows")
    browser.open("key", ["different values"], {"source": "pre-deploy", "name": DATABASE_KEY})
    browser.save("key.png")
    week.servers[2].stop()
    browser.open("", ["no-failure-tolerated"])
    browser.save("degraded.png", above="schedule")


def set_up_machine():
    """Creates the private tmpfs, and the network that connects the servers."""
    run("mount", "-t", "tmpfs", "-o", "size=16g", "pictures", WORK)
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "lan", "address", "02:00:00:00:00:01", "up", "type", "bridge")
    run("ip", "address", "add", f"{S3_ADDRESS}/24", "dev", "lan")


def enter_namespaces():
    """Runs this script again as the first process of new namespaces. When it exits, the kernel ends all the others."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(WORK),
        "TMPDIR": str(WORK),
        "TZ": "UTC",
        "AWS_EC2_METADATA_DISABLED": "true",
        "QUORATE_TEST_CLOCK_FILE": str(Clock.FILE),
        "QUORATE_TEST_LOOK_MS": "200",
    }
    if os.geteuid() != 0:
        sys.exit("pictures: run this as root, because it creates namespaces")
    for program in ["chromedriver", MOTO_PYTHON]:
        if not shutil.which(program):
            sys.exit(f"pictures: {program} is missing; run: make setup-test pypi")
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], environment)


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit("usage: pictures.py EXECUTABLE [DIR]")
    if os.getpid() != 1:
        enter_namespaces()
    executable = Path(sys.argv[1]).resolve(strict=True)
    directory = Path(sys.argv[2] if len(sys.argv) == 3 else REPOSITORY / "docs/pictures").resolve(strict=True)
    random.seed(1)
    set_up_machine()
    try:
        # The week must be in the past, because etcd checks the certificates against the real clock.
        week = Week(executable, today=int(time.time()) // DAY * DAY - DAY)
        week.play()
        take_pictures(week, directory)
    except Exception:
        for log in sorted(WORK.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-30:], sep="\n", file=sys.stderr)
        raise


if __name__ == "__main__":
    main()
