//! The dashboard, in a real browser and with bare requests.

mod broken;
mod encryption;
mod external;
mod forms;
mod guards;
mod keys;
mod kubernetes;
mod rancher;
mod timeline;
mod unreachable_bucket;

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_base::error::ErrorCode;

use crate::kit::browser::{Browser, ENTER};
use crate::kit::s3::{Fault, Store};
use crate::kit::{Cluster, Etcd, FaultHold, Node, eventually};

/// `quorate dashboard`, until the end of the test.
struct Pages {
    process: Child,
    /// Without the key.
    address: String,
    /// With it.
    first: String,
}

impl Pages {
    fn of(node: &Node) -> Self {
        let mut command = node.quorate_command(&["dashboard", "--port=0"]);
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut first = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut first).unwrap();
        let first = first.trim().to_owned();
        let address = first.split('?').next().unwrap().to_owned();
        Self { process, address, first }
    }

    /// Starts the dashboard, and opens its overview in `browser`.
    fn open(node: &Node, browser: &Browser) -> Self {
        let pages = Self::of(node);
        browser.open(&pages.first);
        browser.wait("#cluster", &node.name);
        pages
    }

    /// Sends these lines of a head and a body, and returns the whole answer.
    fn request(&self, head: &[&str], body: &str) -> String {
        let host = self.address.trim_start_matches("http://").trim_end_matches('/');
        let mut stream = TcpStream::connect(host.replace("localhost", "127.0.0.1")).unwrap();
        let own = format!("Host: {host}");
        let is_given = head.iter().any(|line| line.starts_with("Host: "));
        let lines: Vec<&str> = head.iter().copied().chain((!is_given).then_some(own.as_str())).collect();
        let text = lines.join("\r\n");
        write!(stream, "{text}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }
}

/// Checks that each of these pages of `node`'s dashboard shows `text`.
pub fn assert_pages_show(node: &Node, pages: &[String], text: &str) {
    let Some(browser) = Browser::start() else { return };
    let dashboard = Pages::open(node, &browser);
    for page in pages {
        browser.open("about:blank");
        browser.open(&format!("{}{page}", dashboard.address));
        browser.wait("main", text);
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGTERM);
        let _ = self.process.wait();
    }
}

#[track_caller]
fn has_no_barrier(browser: &Browser) {
    let barriers = browser.barriers();
    assert!(barriers.is_empty(), "{}: {barriers:#?}", browser.url());
}

/// Confirms the restore or undo whose plan is open, and waits for it to finish.
#[track_caller]
fn confirm_restore(browser: &Browser) {
    let confirmation = browser.wait("#typed-note strong", "");
    browser.write("#typed", &confirmation);
    browser.click("#confirm .first");
    browser.wait("h1", "has been restored");
}

#[test]
fn a_snapshot_is_taken_held_restored_and_undone_with_a_mouse() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual()).env("FAILPOINTS", "restore::gate=1*return(eio)->off");
    node.start_ready();
    node.access().put_value("kept", "1").unwrap();
    node.access().put_value("/registry/namespaces/default", "1").unwrap();
    let pages = Pages::open(&node, &browser);
    browser.wait("#answer.good", "Healthy");
    assert_eq!(browser.url(), pages.address, "the key is in the address still");
    has_no_barrier(&browser);

    browser.open(&format!("{}snapshots", pages.address));
    browser.wait("h1", "There are no snapshots yet");
    for (name, is_valid) in [("a:b+c.d", true), ("a b", false), (".a", false), ("by-mouse", true)] {
        browser.fill("#now [name=name]", name);
        assert_eq!(
            browser.script("return document.querySelector('#now [name=name]').checkValidity()"),
            is_valid,
            "{name}"
        );
    }
    browser.click("#now button.first");
    let saved = browser.wait("#now", "Saved and verified");
    assert!(saved.contains("by-mouse-node-"), "{saved}");
    has_no_barrier(&browser);
    browser.click("#all tbody th a");
    browser.wait("h1", "good and can be restored");
    browser.click("[value=hold]");
    browser.wait("#answer", "Release it before you delete it");
    has_no_barrier(&browser);
    browser.click("[value=verify]");
    browser.wait("h1", "good and can be restored");

    node.access().put_value("lost", "1").unwrap();
    browser.click("#answer a.first");
    browser.wait("#again", "Try again");
    has_no_barrier(&browser);
    browser.click("#again");
    let name = browser.wait("#typed-note strong", "by-mouse-node-");
    browser.wait("#confirmation h2", "revision");
    browser.wait("#confirmation #kubernetes", "kube-controller-manager");
    has_no_barrier(&browser);
    browser.write("#typed", "another");
    browser.click("#confirm .first");
    browser.wait("#refused", "nothing was changed");
    browser.write("#typed", &name);
    browser.click("#confirm .first");
    browser.wait("h1", "has been restored");
    // etcd is away for a moment.
    let has = |key: &str| node.quorate(&["etcdctl", "--", "get", key, "--print-value-only"]).out == "1\n";
    assert!(has("kept") && !has("lost"));
    has_no_barrier(&browser);
    browser.open(&format!("{}snapshot?name={name}", pages.address));
    let about = browser.wait("#answer", &name);
    assert!(!about.contains("revisions"), "the revision bump is counted as writes: {about}");
    // The undo is still there after a restart of the server and of the dashboard.
    node.stop();
    node.env.retain(|(name, _)| name != "FAILPOINTS");
    node.start_ready();
    drop(pages);
    let pages = Pages::open(&node, &browser);
    browser.wait("#restores", &name);
    browser.click("#restores a");
    let loss = browser.wait("#confirmation h2", "since the restore");
    assert!(!loss.contains(','), "the revision bump is counted as writes: {loss}");
    assert!(!node.quorate(&["etcdctl", "--", "get", "lost"]).out.contains("lost"));
    has_no_barrier(&browser);
    confirm_restore(&browser);
    eventually("the writes from before", || {
        node.quorate(&["etcdctl", "--", "get", "lost"]).out.contains("lost").then_some(())
    });

    // Texts of users stay texts.
    browser.open(&format!("{}snapshot?name=%3Cimg%20src%3Dx%20onerror%3Dalert(1)%3E", pages.address));
    browser.wait("#answer", "<img src=x onerror=alert(1)>");
    // The server ends, and the page says so, and comes back with it.
    browser.open(&pages.address);
    browser.wait("h1", "Healthy: ");
    node.stop();
    browser.wait("h1", "No quorate server is running");
    node.start_ready();
    browser.wait("h1", "Healthy: ");
    drop(pages);
    browser.wait(".lost", "No connection since");
    node.stop();
}

/// From the overview to a restore.
#[test]
fn the_keyboard_is_enough() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    // What would be refused is not planned, either.
    node.quorate(&["etcd-snapshot", "save", "--wait", "--name=empty"]).succeeds();
    let empty = node.quorate(&["etcd-snapshot", "ls", "-o", "name"]).out.trim().to_owned();
    node.quorate(&["etcd", "snapshot-restore", "--dry-run", "--name", &empty]).fails(ErrorCode::SnapshotEmpty, &[]);
    node.quorate(&["etcd-snapshot", "delete", "--force", &empty]).succeeds();
    node.access().put_value("kept", "1").unwrap();
    let _pages = Pages::open(&node, &browser);
    let follow = |css: &str| {
        browser.tab_to(css);
        browser.press(ENTER);
    };
    follow("nav a[href=snapshots]");
    browser.wait("h1", "There are no snapshots yet");
    browser.tab_to("#now [name=name]");
    browser.press("typed");
    browser.press(ENTER);
    browser.wait("#now", "Saved and verified");
    node.access().put_value("lost", "1").unwrap();
    follow("#all tbody th a");
    browser.wait("h1", "good and can be restored");
    follow("#answer a.first");
    let name = browser.wait("#typed-note strong", "typed-node-");
    browser.tab_to("#typed");
    browser.press(&name);
    browser.press(ENTER);
    browser.wait("h1", "has been restored");
    node.stop();
}

/// What is in a snapshot, how another one differs, and the file itself.
#[test]
fn a_snapshot_is_looked_into_compared_and_downloaded() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    let save = |name: &str| {
        node.quorate(&["etcd-snapshot", "save", "--wait", "--name", name]).succeeds();
        node.quorate(&["etcd-snapshot", "ls", "-o", "name"])
            .out
            .lines()
            .find(|line| line.starts_with(name))
            .unwrap()
            .to_owned()
    };
    for key in ["/registry/pods/a", "/registry/pods/<b>gone</b>", "/registry/secrets/a"] {
        node.access().put_value(key, "1").unwrap();
    }
    let first = save("first");
    node.access().put_value("/registry/pods/a", "2").unwrap();
    node.access().put_value("/registry/pods/new", "1").unwrap();
    node.etcdctl(&["del", "/registry/pods/<b>gone</b>"]);
    let second = save("second");
    let pages = Pages::open(&node, &browser);
    browser.open(&format!("{}snapshot?name={first}", pages.address));
    browser.click("#contents form button");
    browser.wait("#contents", "/registry/pods/");
    has_no_barrier(&browser);
    browser.open(&format!("{}snapshot?name={first}&look=yes&with={second}", pages.address));
    let found = browser.wait("#contents", "1 added, 1 removed, 1 changed");
    assert!(found.contains("/registry/pods/<b>gone</b>") && found.contains("/registry/pods/new"), "{found}");
    has_no_barrier(&browser);

    // In the browser's own session: the file as it is stored.
    assert_eq!(downloaded(&browser, &first), size_on(&node, &first));
    node.stop();
}

fn size_on(node: &Node, snapshot: &str) -> u64 {
    fs::metadata(node.server_dir().join("db/snapshots").join(snapshot)).unwrap().len()
}

/// The bytes that the browser gets of a snapshot.
fn downloaded(browser: &Browser, snapshot: &str) -> u64 {
    let get = "then((answer) => answer.arrayBuffer()).then((bytes) => bytes.byteLength)";
    browser.script(&format!("return fetch('download?name={snapshot}').{get}")).as_u64().unwrap()
}

#[test]
fn space_is_measured_and_freed() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    for round in 0..30 {
        node.access().put_value("/load/one", &format!("{round}{}", "x".repeat(100_000))).unwrap();
    }
    let pages = Pages::open(&node, &browser);
    browser.open(&format!("{}space", pages.address));
    browser.wait("h1", "There is enough space");
    browser.wait("#space", "/load/");
    has_no_barrier(&browser);
    let size = || node.status_json()["member"]["db_size"].as_i64().unwrap();
    let before = size();
    browser.click("[value=free]");
    browser.wait("#loss", "old versions");
    browser.assert_readable("free-space");
    assert!(size() >= before);
    browser.click("#confirm .first");
    eventually("free space", || (size() < before / 2).then_some(()));
    has_no_barrier(&browser);
    node.stop();
}

/// More than any schedule keeps: all are listed, and a page has fifty.
#[test]
fn ten_thousand_snapshots_are_listed() {
    const COPIES: usize = 10_000;
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    node.quorate(&["etcd-snapshot", "save", "--wait"]).succeeds();
    let dir = node.server_dir().join("db/snapshots");
    let name = node.quorate(&["etcd-snapshot", "ls", "-o", "name"]).out.trim().to_owned();
    let manifest = |name: &str| dir.join(".metadata").join(format!("{name}.json"));
    let text = fs::read_to_string(manifest(&name)).unwrap();
    for number in 0..COPIES {
        let copy = format!("copy-node-{}", 1_700_000_000 + number);
        fs::hard_link(dir.join(&name), dir.join(&copy)).unwrap();
        fs::write(manifest(&copy), text.replace(&name, &copy)).unwrap();
    }
    let pages = Pages::of(&node);
    let (_, query) = pages.first.split_once('?').unwrap();
    let welcome = pages.request(&[&format!("GET /?{query} HTTP/1.1")], "");
    let cookie = welcome.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    let cookie = format!("Cookie: {}", cookie.split(';').next().unwrap());
    let page = pages.request(&["GET /snapshots?from=9990 HTTP/1.1", &cookie], "");
    assert!(page.contains("9,990 to 10,001 of 10,001") && page.len() < 100 << 10, "{page:.2000}");
    node.stop();
}

/// One page shows all servers and the snapshots of each.
#[test]
fn three_servers_are_seen_from_one() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::founding(&Etcd::usual(), 3).with(|node| node.env("QUORATE_TEST_SAMPLE_MS", "1000"));
    cluster.start_ready();
    for number in 0..3 {
        // etcd is restarted for the timing of a cluster.
        eventually("a snapshot", || {
            (cluster[number].quorate(&["etcd-snapshot", "save", "--wait"]).code == Some(0)).then_some(())
        });
    }
    let pages = Pages::of(&cluster[0]);
    browser.open(&pages.first);
    browser.wait("h1", "3 of 3 servers are up. The cluster can lose one");
    // They are drawn while the page is open, and have all servers.
    let drawn = browser.wait("#database", "node3");
    assert!(drawn.contains("node1") && drawn.contains("MiB") | drawn.contains("KiB"), "{drawn}");
    browser.wait("#schedule", "Snapshot now");
    assert!(browser.wait("#database .scale", "iB").ends_with('0'));
    has_no_barrier(&browser);
    browser.assert_readable("healthy-overview");
    browser.open(&format!("{}snapshots?sort=server", pages.address));
    let table = browser.wait("#all tbody", "node3");
    assert!(table.contains("node1") && table.contains("node2"), "{table}");
    has_no_barrier(&browser);
    browser.script("document.querySelector('#now [name=target]').value = 'all'");
    browser.write("#now [name=name]", "everywhere");
    browser.click("#now button.first");
    let saved = browser.wait("#now", "node3: Saved and verified everywhere-");
    assert_eq!(saved.matches("Saved and verified").count(), 3, "{saved}");
    has_no_barrier(&browser);
    let elsewhere = cluster[2].quorate(&["etcd-snapshot", "ls", "-o", "name"]).out.lines().next().unwrap().to_owned();
    assert_eq!(downloaded(&browser, &elsewhere), size_on(&cluster[2], &elsewhere));
    browser.open(&pages.address);
    cluster[2].stop();
    browser.wait("#problems", "node3");
    browser.wait("#servers", "unreachable");
    has_no_barrier(&browser);
    cluster.stop();
}

#[test]
fn a_browser_without_the_key_sees_and_changes_nothing() {
    let mut node = Node::new(&Etcd::usual());
    node.start_ready();
    let pages = Pages::of(&node);
    let is_refused = |answer: &str| {
        answer.starts_with("HTTP/1.1 403") && !answer.contains("node") && answer.contains("frame-ancestors 'none'")
    };
    let (_, query) = pages.first.split_once('?').unwrap();
    for path in ["/", "/snapshots", "/restore", "/nothing", "/?key=", "/?key=0000"] {
        let answer = pages.request(&[&format!("GET {path} HTTP/1.1")], "");
        assert!(is_refused(&answer), "{path}: {answer}");
    }
    let first = format!("GET /?{query} HTTP/1.1");
    // A name of another one that leads to this machine.
    assert!(is_refused(&pages.request(&[&first, "Host: evil.example:9347"], "")));
    let welcome = pages.request(&[&first], "");
    let cookie = welcome.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("; HttpOnly") && cookie.contains("; SameSite=Strict"), "{cookie}");
    assert!(is_refused(&pages.request(&[&first], "")), "the key was used twice");

    let cookie = format!("Cookie: {}", cookie.split(';').next().unwrap());
    let page = pages.request(&["GET /snapshots HTTP/1.1", &cookie], "");
    assert!(page.starts_with("HTTP/1.1 200") && page.len() < 100 << 10, "{} bytes", page.len());
    let form_key = page.split("name=\"form-key\" value=\"").nth(1).unwrap().split('"').next().unwrap();
    let save = ["POST /snapshots HTTP/1.1", &cookie, "Content-Type: application/x-www-form-urlencoded"];
    let elsewhere = [&save[..], &["Origin: https://evil.example"]].concat();
    let good = format!("name=x&form-key={form_key}");
    for (head, body) in [(&save[..], "name=x"), (&save, "name=x&form-key=0"), (&elsewhere, &good)] {
        assert!(is_refused(&pages.request(head, body)), "{head:?} {body}");
    }
    let large = "x".repeat(70_000);
    assert!(pages.request(&save, &large).starts_with("HTTP/1.1 413"));
    let list = || node.quorate(&["etcd-snapshot", "ls", "-o", "name"]).out;
    assert_eq!(list(), "");
    let wrong = pages.request(&save, &format!("name=..%2Fx&form-key={form_key}"));
    assert!(wrong.starts_with("HTTP/1.1 303"), "{wrong}");
    eventually("the refusal", || {
        pages.request(&["GET /snapshots HTTP/1.1", &cookie], "").contains("The snapshot failed").then_some(())
    });
    assert!(pages.request(&save, &good).starts_with("HTTP/1.1 303"));
    eventually("the snapshot", || list().starts_with("x-node-").then_some(()));
    let out = pages.request(&["POST /sign-out HTTP/1.1", &cookie], &format!("form-key={form_key}"));
    assert!(out.contains("You are signed out"), "{out}");
    assert!(is_refused(&pages.request(&["GET / HTTP/1.1", &cookie], "")));
    node.stop();
}

/// `dashboard: true`, without a command.
#[test]
fn a_browser_signs_in_to_a_server_with_the_token_or_a_password_that_only_reads() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual()).listening();
    let password = node.dir.path().join("password");
    fs::write(&password, "\u{feff}only-read\r\n").unwrap();
    node = node.config(&format!("dashboard: true\ndashboard-password-file: {}\n", password.display()));
    let starting = FaultHold::new();
    node = node.env("FAILPOINTS", &starting.at("server::before_spawn"));
    node.start();
    let pages = format!("{}/ui/", node.control_url());
    starting.wait_reached();
    let page = curl(&["-k", &format!("{pages}snapshots")]);
    assert!(page.starts_with("HTTP/1.1 503") && page.contains("quorate is starting"), "{page}");
    starting.release();
    node.wait_ready();
    let sign_in = |secret: &str| {
        browser.write("#secret", secret);
        browser.click(".first");
    };
    browser.open(&format!("{pages}snapshots"));
    browser.wait("h1", "Sign in to quorate on node");
    has_no_barrier(&browser);
    sign_in("wrong");
    browser.wait("#failed", "Incorrect token or password");
    has_no_barrier(&browser);

    sign_in("only-read");
    browser.wait("h1", "There are no snapshots yet");
    has_no_barrier(&browser);
    for page in ["snapshots", "space", "recurring"] {
        browser.open(&format!("{pages}{page}"));
        browser.wait("#read-only", "read-only");
        let buttons = "[...document.querySelectorAll('main form[method=post] button')]";
        let are_disabled = browser.script(&format!("return {buttons}.map((button) => button.matches(':disabled'))"));
        assert!(are_disabled[0] == true && !are_disabled.to_string().contains("false"), "{page}: {are_disabled}");
    }
    browser.wait("#settings", "Retention");
    browser.assert_readable("read-only-recurring");
    browser.open(&format!("{pages}restore?name=x"));
    browser.wait("h1", "session is read-only");
    // A new password counts at once.
    fs::write(&password, "another").unwrap();
    browser.open(&pages);
    browser.wait("h1", "Sign in");

    let token = node.quorate(&["token", "show"]).out;
    sign_in(token.trim());
    browser.wait("#cluster", "etcd");
    node.access().put_value("a", "1").unwrap();
    browser.open(&format!("{pages}snapshots"));
    browser.write("#now [name=name]", "from-afar");
    browser.click("#now button.first");
    browser.wait("#now", "Saved and verified");
    // The server that serves the pages starts again for it, and still knows who has ordered it.
    browser.click("#all tbody th a");
    browser.wait("h1", "good and can be restored");
    browser.click("#answer a.first");
    let name = browser.wait("#typed-note strong", "from-afar-");
    browser.write("#typed", &name);
    starting.engage();
    browser.click("#confirm .first");
    // The open page must outlive the restart, even if it refreshes in the meantime.
    starting.wait_reached();
    browser.wait("body", "No connection since");
    starting.release();
    browser.wait("h1", "has been restored");
    node.quorate(&["token", "rotate"]).succeeds();
    browser.open(&pages);
    browser.wait("h1", "Sign in");
    node.stop();
}

/// What `curl` gets, with these arguments.
fn curl(args: &[&str]) -> String {
    let done =
        std::process::Command::new("curl").args(["-s", "-i", "--max-time", "10", "--noproxy", "*"]).args(args).output();
    String::from_utf8(done.unwrap().stdout).unwrap()
}

#[test]
fn wrong_passwords_are_limited_and_a_cookie_opens_the_pages_alone() {
    let mut node = Node::new(&Etcd::usual()).listening().config("dashboard: true\n");
    node.start_ready();
    let (ca, url) = (node.server_dir().join("tls/etcd/server-ca.crt"), node.control_url());
    let ask = |path: &str, more: &[&str]| {
        curl(&[&["--cacert", ca.to_str().unwrap(), &format!("{url}{path}")], more].concat())
    };
    assert!(ask("/ui", &[]).contains("location: /ui/"));
    for path in ["/ui/", "/ui/snapshots", "/ui/x/y", "/ui/download?name=x"] {
        let page = ask(path, &[]);
        assert!(page.starts_with("HTTP/1.1 403") && page.contains("Sign in to quorate"), "{path}: {page}");
    }
    let token = format!("secret={}", node.quorate(&["token", "show"]).out.trim());
    // Another page must not sign a browser in, either.
    let elsewhere = ask("/ui/", &["-d", &token, "-H", "Origin: https://evil.example"]);
    assert!(elsewhere.starts_with("HTTP/1.1 403") && !elsewhere.contains("set-cookie"), "{elsewhere}");
    let welcome = ask("/ui/", &["-d", &token]);
    let cookie = welcome.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(["; HttpOnly", "; SameSite=Strict", "; Secure", "; Path=/ui/"].iter().all(|part| cookie.contains(part)));
    let cookie = cookie.split(';').next().unwrap();
    assert!(ask("/ui/", &["-b", cookie]).starts_with("HTTP/1.1 200"));
    assert!(ask("/v1/status", &["-b", cookie]).starts_with("HTTP/1.1 401"), "the control API takes a cookie");
    assert!(ask("/ui/snapshots", &["-b", cookie, "-d", "name=x"]).starts_with("HTTP/1.1 403"));

    let guess = || ask("/ui/", &["-d", "secret=guess"]);
    assert!((0..10).all(|_| guess().contains("Incorrect token or password")));
    assert!(guess().contains("Too many failed attempts"));
    assert!(ask("/ui/", &["-d", &token]).contains("Too many failed attempts"), "the right one ends the wait");
    assert!(ask("/ui/", &["-b", cookie]).starts_with("HTTP/1.1 200"), "who is signed in already is shut out");
    node.stop();
}

/// Other servers accept only the certificate of the cluster, so another one has a port of its own.
#[test]
fn a_certificate_of_its_own_is_read_again_when_it_is_renewed() {
    let (mut node, mut other) = (Node::new(&Etcd::usual()), Node::new(&Etcd::usual()));
    other.start_ready();
    other.stop();
    let (port, dir) = (node.ports.dashboard(), node.dir.path().to_path_buf());
    let file = |name: &str| dir.join(name).display().to_string();
    node = node.config(&format!(
        "dashboard: true\ndashboard-cert-file: {}\ndashboard-key-file: {}\ndashboard-port: {port}\n",
        file("own.crt"),
        file("own.key")
    ));
    // Without it, etcd is served nevertheless.
    node.start_ready();
    node.wait_log("cannot start the dashboard; retrying");
    let renew = |from: &Node| {
        for kind in ["crt", "key"] {
            fs::copy(from.server_dir().join(format!("tls/etcd/server-client.{kind}")), file(&format!("own.{kind}")))
                .unwrap();
        }
    };
    let is_served = |of: &Node| {
        let ca = of.server_dir().join("tls/etcd/server-ca.crt");
        let url = format!("https://{}:{port}/", node.host.address);
        curl(&["-L", "--cacert", ca.to_str().unwrap(), &url]).contains("Sign in to quorate")
    };
    for from in [&node, &other] {
        renew(from);
        eventually("the pages with this certificate", || is_served(from).then_some(()));
    }
    node.stop();
}

/// A page could save it, and nothing would change.
#[test]
fn what_the_command_line_sets_cannot_be_changed_in_a_page() {
    let Some(browser) = Browser::start() else { return };
    let mut node = Node::new(&Etcd::usual()).arg("--etcd-snapshot-retention=9");
    node.start_ready();
    let pages = Pages::open(&node, &browser);
    browser.open(&format!("{}recurring", pages.address));
    browser.wait("#etcd-snapshot-retention-note", "overridden by command line --etcd-snapshot-retention");
    assert_eq!(browser.script("return document.querySelector('#etcd-snapshot-retention').readOnly"), true);
    has_no_barrier(&browser);
    browser.click("[value=save]");
    browser.wait("[role=status]", "Saved and applied");
    browser.wait("#answer", "keeps nine snapshots");
    node.stop();
}

/// From the schedule to the bucket, on all servers or on none.
#[test]
fn recurring_snapshots_are_set_on_all_servers_or_on_none() {
    let Some(browser) = Browser::start() else { return };
    let store = Store::start();
    let mut cluster = Cluster::founding(&Etcd::usual(), 2).with(|node| node.config("etcd-snapshot-retention: 7\n"));
    cluster.start_ready();
    // The page does not refresh itself, so it must not be opened while the founder restarts its etcd.
    eventually("the founder's restart", || cluster.nodes().iter().find(|one| one.has_event("timing-changed")));
    cluster.all_mut(Node::wait_ready);
    let pages = Pages::open(&cluster[0], &browser);
    browser.wait("#cluster", "node2");
    browser.open(&format!("{}recurring", pages.address));
    browser.wait("h1", "every 12 hours and stored on each server");
    has_no_barrier(&browser);
    let fill = |name: &str, text: &str| browser.fill(&format!("[name={name}]"), text);
    fill("hours", "6");
    browser.click("[name=target][value=both]");
    for line in store.config().lines().filter(|line| line.contains("etcd-s3-") && !line.contains("timeout")) {
        let (name, value) = line.split_once(": ").unwrap();
        fill(name, value.trim_matches('\''));
    }
    browser.click("[value=check]");
    browser.wait("#checked", "Snapshots can be stored");
    has_no_barrier(&browser);
    // Neither key is sent back to the browser, and they are saved below without being typed again.
    let page = browser.script("return document.documentElement.outerHTML").to_string();
    assert!(!page.contains(crate::kit::s3::ACCESS_KEY) && !page.contains(crate::kit::s3::SECRET_KEY), "{page}");

    let saved = |node: &Node| std::fs::read_to_string(node.dir.path().join("config.yaml.d/95-dashboard.yaml")).ok();
    cluster[1].stop();
    browser.click("[value=save]");
    let refusal = browser.wait("#refused", ErrorCode::ServerUnreachable.name());
    assert!(refusal.contains("node2") && refusal.contains("systemctl start quorate-server"), "{refusal}");
    assert!(cluster.nodes().iter().all(|node| saved(node).is_none()), "one server was changed without the other");
    cluster[1].start_ready();
    eventually("a quorum", || cluster[0].is_serving().then_some(()));
    browser.click("[value=save]");
    browser.wait("#saved", "Saved and applied");
    for node in cluster.nodes() {
        let text = saved(node).unwrap();
        assert!(text.contains("0 */6 * * *") && !text.contains("retention"), "more than what differs: {text}");
        eventually("an upload without a restart", || {
            node.quorate(&["etcd-snapshot", "save", "--wait"]).out.contains("s3://").then_some(())
        });
    }
    browser.open(&format!("{}recurring", pages.address));
    browser.wait("#answer.good", "every 6 hours and stored on each server and in S3");
    // A failed upload on the other server shows here too.
    store.inject(Fault::Answer(403, "AccessDenied", "Access Denied", vec![]), 0, usize::MAX, |seen| {
        seen.method == "PUT"
    });
    cluster[1].quorate(&["etcd-snapshot", "save", "--wait"]).fails(ErrorCode::UploadPending, &[]);
    browser.open(&format!("{}recurring", pages.address));
    browser.wait("#answer.attention", "One upload waiting");
    browser.wait("#problems", "node2");
    // A mistake is refused with its reason, and what was typed stays.
    browser.click("[name=when][value=cron]");
    fill("cron", "every day");
    browser.click("[value=save]");
    browser.wait("#refused", "must be a schedule");
    let typed = browser.script("return document.querySelector('[name=cron]').value");
    assert_eq!(typed, "every day");
    cluster.stop();
}
