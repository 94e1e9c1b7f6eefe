//! Drives Debian's Chromium in headless mode through chromedriver. The browser can only reach this machine.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use fantoccini::elements::Element;
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::{eventually, eventually_or, skip};

/// The `WebDriver` code for the Tab key.
const TAB: &str = "\u{e004}";
pub const ENTER: &str = "\u{e007}";
const MAX_DRIVER_STARTS: usize = 5;

/// A headless browser session. Methods select elements with CSS selectors.
pub struct Browser {
    driver: Child,
    /// The URL of chromedriver.
    address: String,
    client: Client,
    runtime: Runtime,
    _profile: TempDir,
}

/// A running chromedriver.
struct Driver {
    process: Child,
    address: String,
}

impl Driver {
    /// Returns `None` if chromedriver is not installed.
    ///
    /// chromedriver listens on the same port for IPv4 and IPv6, and exits if the port that it picked is only free for
    /// one of them. It is therefore started several times if necessary.
    fn start() -> Option<Self> {
        let mut output = Vec::new();
        for _ in 0..MAX_DRIVER_STARTS {
            let mut command = Command::new("chromedriver");
            let mut process = command.arg("--port=0").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
            let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
            let address = lines.find_map(|line| {
                output.push(line.clone());
                let port = line.split_once("successfully on port ")?.1;
                Some(format!("http://127.0.0.1:{}", port.trim_end_matches('.')))
            });
            if let Some(address) = address {
                // Keep draining the driver's output, so that it never blocks on a full pipe.
                std::thread::spawn(move || lines.for_each(drop));
                return Some(Self { process, address });
            }
            output.push(process.wait().unwrap().to_string());
        }
        panic!("chromedriver did not start: {output:#?}");
    }
}

impl Browser {
    /// Starts the browser. Skips the test and returns `None` if chromedriver is not installed.
    pub fn start() -> Option<Self> {
        let Some(Driver { process: driver, address }) = Driver::start() else {
            skip("there is no chromedriver (packaging/setup.sh test installs it)");
            return None;
        };
        let profile = tempfile::Builder::new().prefix("quorate-test-").tempdir().unwrap();
        let data = format!("--user-data-dir={}", profile.path().display());
        let arguments = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--no-first-run",
            "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE localhost , EXCLUDE 127.*",
            &data,
        ];
        // Accept the server's certificate, whose CA the browser does not trust.
        let wanted = json!({ "acceptInsecureCerts": true, "goog:chromeOptions": { "args": arguments }, "goog:loggingPrefs": { "browser": "ALL" } });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = runtime.block_on(async {
            let mut builder = ClientBuilder::new(HttpConnector::new());
            builder.capabilities(wanted.as_object().unwrap().clone());
            builder.connect(&address).await.unwrap()
        });
        Some(Self { driver, address, client, runtime, _profile: profile })
    }

    pub fn open(&self, url: &str) {
        self.runtime.block_on(self.client.goto(url)).unwrap();
    }

    pub fn url(&self) -> String {
        self.runtime.block_on(self.client.current_url()).unwrap().to_string()
    }

    fn find(&self, css: &str) -> Option<Element> {
        self.runtime.block_on(self.client.find(Locator::Css(css))).ok()
    }

    /// Returns the visible text of an element, or `None` if the element does not exist or was just replaced.
    pub fn text(&self, css: &str) -> Option<String> {
        let element = self.find(css)?;
        self.runtime.block_on(element.text()).ok()
    }

    /// Waits until an element contains `text`, and returns the element's whole text.
    #[track_caller]
    pub fn wait(&self, css: &str, text: &str) -> String {
        let shown = || format!("`{text}` in {css} of {}: {}", self.url(), self.text("main").unwrap_or_default());
        eventually_or(shown, || self.text(css).filter(|found| found.contains(text)))
    }

    /// Clicks an element. It retries because the page can replace part of itself at any time.
    #[track_caller]
    pub fn click(&self, css: &str) {
        eventually(&format!("a click on {css}"), || {
            let element = self.find(css)?;
            self.runtime.block_on(element.click()).ok()
        });
    }

    /// Types `text` into an element.
    #[track_caller]
    pub fn write(&self, css: &str, text: &str) {
        eventually(&format!("{text} in {css}"), || {
            let element = self.find(css)?;
            self.runtime.block_on(element.send_keys(text)).ok()
        });
    }

    /// Replaces the contents of a field.
    #[track_caller]
    pub fn fill(&self, css: &str, text: &str) {
        self.script(&format!("document.querySelector({css:?}).value = ''"));
        self.write(css, text);
    }

    /// Sends keys to the element that has the focus.
    pub fn press(&self, keys: &str) {
        self.runtime.block_on(async { self.client.active_element().await?.send_keys(keys).await }).unwrap();
    }

    /// Presses Tab until the element has the focus, and asserts that every element on the way shows a focus outline.
    #[track_caller]
    pub fn tab_to(&self, css: &str) {
        const MOST: usize = 100;
        for _ in 0..MOST {
            self.press(TAB);
            let focused = self.script(&format!(
                "const one = document.activeElement; return [one.matches({css:?}), one === document.body || \
                 getComputedStyle(one).outlineStyle !== 'none', one.outerHTML.slice(0, 200)]"
            ));
            assert_eq!(focused[1], true, "no mark of the focus: {focused}");
            if focused[0] == true {
                return;
            }
        }
        panic!("{css} is not reached with the Tab key");
    }

    /// Runs JavaScript in the page and returns its result.
    pub fn script(&self, text: &str) -> Value {
        self.runtime.block_on(self.client.execute(text, Vec::new())).unwrap()
    }

    /// Sends a command in Chromium's developer tools protocol, which can make the page narrower than the smallest
    /// window.
    fn devtools(&self, command: &str, parameters: &Value) {
        let session = self.runtime.block_on(self.client.session_id()).unwrap().unwrap();
        let url = format!("{}/session/{session}/goog/cdp/execute", self.address);
        let body = json!({ "cmd": command, "params": parameters }).to_string();
        let sent = Command::new("curl").args(["-sS", "--fail-with-body", "--noproxy", "*", "-d", &body, &url]).output();
        assert!(sent.as_ref().is_ok_and(|sent| sent.status.success()), "{command}: {sent:?}");
    }

    fn set_viewport(&self, width: u32, height: u64) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &size);
    }

    /// Lists horizontal overflow and overlapping text at this width.
    pub fn layout_faults(&self, width: u32) -> Vec<String> {
        self.set_viewport(width, 800);
        assert_eq!(self.script("return innerWidth"), width);
        serde_json::from_value(self.script(include_str!("layout.js"))).unwrap()
    }

    /// Asserts that the page has no layout faults on a phone or on a laptop. If `QUORATE_TEST_SCREENSHOTS` names a
    /// directory, both views are saved there.
    #[track_caller]
    pub fn assert_readable(&self, name: &str) {
        for width in [360, 1280] {
            let faults = self.layout_faults(width);
            if let Some(dir) = std::env::var_os("QUORATE_TEST_SCREENSHOTS") {
                self.set_viewport(width, self.script("return document.documentElement.scrollHeight").as_u64().unwrap());
                let image = self.runtime.block_on(self.client.screenshot()).unwrap();
                std::fs::write(Path::new(&dir).join(format!("{name}-{width}.png")), image).unwrap();
            }
            assert!(faults.is_empty(), "{name} at {width} px: {faults:#?}");
        }
        self.devtools("Emulation.clearDeviceMetricsOverride", &json!({}));
    }

    /// Returns the serious and critical accessibility violations that axe-core finds on the page. Returns nothing if
    /// axe-core is missing (`make pypi` installs it).
    pub fn barriers(&self) -> Vec<String> {
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/pypi/lib");
        let versions = std::fs::read_dir(tools).into_iter().flatten().flatten();
        let found = versions
            .map(|version| version.path().join("site-packages/axe_core_python/axe.min.js"))
            .find(|path| path.exists());
        let Some(axe) = found else {
            skip("axe-core is not in target/tools (make pypi installs it)");
            return Vec::new();
        };
        let axe = std::fs::read_to_string(axe).unwrap();
        let run = "const done = arguments[0]; axe.run().then((found) => done(found.violations.filter((one) => \
            ['serious', 'critical'].includes(one.impact)).map((one) => one.id + ': ' + one.nodes.map((node) => node.html).join(' '))))";
        // Inject axe-core on every attempt, because a page reload discards it.
        let script = format!("{axe};\n{run}");
        let found =
            eventually("axe-core", || self.runtime.block_on(self.client.execute_async(&script, Vec::new())).ok());
        serde_json::from_value(found).unwrap()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.runtime.block_on(self.client.clone().close());
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
