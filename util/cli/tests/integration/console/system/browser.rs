//! Headless Chromium, driven through ChromeDriver with the few WebDriver commands that the test needs.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use dstack_processes::{Process, free_port};
use serde_json::{Value, json};

use crate::console::{PATIENCE, soon};

/// The WebDriver code of the Enter key.
pub(crate) const ENTER: &str = "\u{e007}";

pub(crate) struct Response {
    pub(crate) status: u16,
    /// In lower case.
    pub(crate) head: String,
    pub(crate) body: String,
}

/// One HTTP request with exactly these headers.
pub(crate) fn http(address: SocketAddr, request: &str, headers: &[(&str, &str)], body: &str) -> std::io::Result<Response> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    stream.write_all(format!("{request} HTTP/1.1\r\n{headers}content-length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > 2 {}
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok()).unwrap_or(0);
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or(std::io::ErrorKind::InvalidData)?;
    Ok(Response { status, head, body })
}

pub(crate) struct Browser {
    address: SocketAddr,
    session: String,
    _driver: Process,
}

/// The paths of Chromium and ChromeDriver, if both are installed.
pub(crate) fn programs() -> Option<[PathBuf; 2]> {
    let path = std::env::var_os("PATH")?;
    let find = |name: &str| std::env::split_paths(&path).map(|folder| folder.join(name)).find(|file| file.is_file());
    Some([find("chromium")?, find("chromedriver")?])
}

impl Browser {
    pub(crate) fn start([chromium, driver]: &[PathBuf; 2], dir: &Path) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
        let mut command = Command::new(driver);
        command.arg(format!("--port={}", address.port())).env("HOME", dir);
        let driver = Process::spawn("chromedriver", &command, &dir.join("chromedriver.log")).unwrap();
        soon("ChromeDriver", || TcpStream::connect(address).map_err(|error| error.to_string()));
        let profile = format!("--user-data-dir={}", dir.join("chromium").display());
        // With the pipe, Chromium ends when its driver does. The resolver rule stands for DNS rebinding.
        let mut arguments =
            vec!["--headless", "--remote-debugging-pipe", "--host-resolver-rules=MAP rebound.test 127.0.0.1", profile.as_str()];
        arguments.extend(["--disable-gpu", "--disable-quic", "--disable-dev-shm-usage", "--no-first-run", "--hide-scrollbars"]);
        arguments.extend(["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-proxy-server"]);
        if std::fs::metadata(dir).unwrap().uid() == 0 {
            // Chromium refuses to run its sandbox as root.
            arguments.push("--no-sandbox");
        }
        let wanted =
            json!({ "goog:chromeOptions": { "binary": chromium, "args": arguments }, "goog:loggingPrefs": { "browser": "SEVERE" } });
        let mut browser = Self { address, session: "/session".to_owned(), _driver: driver };
        let opened = browser.post("", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.session = format!("/session/{}", opened["sessionId"].as_str().unwrap());
        browser.resize(800);
        browser
    }

    fn call(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        let request = format!("{method} {}{path}", self.session);
        let response = http(self.address, &request, &[("host", &self.address.to_string())], body).map_err(|error| error.to_string())?;
        let value = serde_json::from_str::<Value>(&response.body).map_err(|error| error.to_string())?["value"].take();
        if response.status == 200 { Ok(value) } else { Err(format!("{request}: {}", value["message"])) }
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        self.call("POST", path, &body.to_string()).unwrap()
    }

    pub(crate) fn open(&self, url: &str) {
        self.post("/url", &json!({ "url": url }));
    }

    pub(crate) fn reload(&self) {
        self.post("/refresh", &json!({}));
    }

    /// Runs `work` in a new tab.
    pub(crate) fn in_new_tab(&self, work: impl FnOnce()) {
        let first = self.call("GET", "/window", "").unwrap();
        self.post("/window", &json!({ "handle": self.post("/window/new", &json!({}))["handle"] }));
        work();
        self.call("DELETE", "/window", "").unwrap();
        self.post("/window", &json!({ "handle": first }));
    }

    /// The value of a JavaScript expression.
    pub(crate) fn evaluate(&self, expression: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// The visible text of all elements that match.
    pub(crate) fn text(&self, selector: &str) -> String {
        let expression = format!("[...document.querySelectorAll({})].map((it) => it.innerText).join('\\n')", json!(selector));
        self.evaluate(&expression).as_str().unwrap().to_owned()
    }

    /// Waits until the elements that match show all of `parts`, and returns their text.
    #[track_caller]
    pub(crate) fn sees(&self, selector: &str, parts: &[&str]) -> String {
        soon(&format!("{parts:?} in {selector}"), || {
            let text = self.text(selector);
            if parts.iter().all(|part| text.contains(part)) { Ok(text) } else { Err(self.text("body")) }
        })
    }

    /// Sends a command to the first element at `xpath`, once there is one.
    fn act(&self, xpath: &str, command: &str, body: &Value) {
        soon(xpath, || {
            let found = self.call("POST", "/element", &json!({ "using": "xpath", "value": xpath }).to_string())?;
            let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
            self.call("POST", &format!("/element/{id}/{command}"), &body.to_string())
        });
    }

    /// Clicks the first link, button or option whose text begins with `label`.
    pub(crate) fn click(&self, label: &str) {
        self.act(&format!("(//a|//button|//option)[starts-with(normalize-space(), '{label}')]"), "click", &json!({}));
    }

    /// Replaces the text of the view's input field.
    pub(crate) fn type_in(&self, text: &str) {
        self.act("//input", "clear", &json!({}));
        self.act("//input", "value", &json!({ "text": text }));
    }

    /// Presses Enter on the first button with this label.
    pub(crate) fn press(&self, label: &str) {
        self.act(&format!("//button[. = '{label}']"), "value", &json!({ "text": ENTER }));
    }

    /// Exceptions and violations of the content security policy since the last call.
    pub(crate) fn errors(&self) -> Vec<Value> {
        let logged = self.post("/se/log", &json!({ "type": "browser" }));
        logged.as_array().unwrap().iter().filter(|line| line["source"] != "network").cloned().collect()
    }

    fn devtools(&self, command: &str, parameters: &Value) {
        self.post("/goog/cdp/execute", &json!({ "cmd": command, "params": parameters }));
    }

    fn resize(&self, height: u32) {
        let metrics = json!({ "width": 1120, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &metrics);
    }

    /// Writes the top of the page as a PNG file. `scheme` is `light` or `dark`.
    pub(crate) fn screenshot(&self, file: &Path, height: u32, scheme: &str) {
        self.resize(height);
        self.devtools("Emulation.setEmulatedMedia", &json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }));
        self.evaluate("new Promise((done) => { scrollTo(0, 0); requestAnimationFrame(() => requestAnimationFrame(done)) })");
        let image = self.call("GET", "/screenshot", "").unwrap();
        std::fs::write(file, base64::engine::general_purpose::STANDARD.decode(image.as_str().unwrap()).unwrap()).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.call("DELETE", "", "");
    }
}
