//! A real SeaweedFS with one bucket. It uses fixed ports, so it runs only inside the [namespaces](crate::namespaces).
//!
//! Nodes connect through a [`FaultProxy`]. Tests inspect and modify the bucket directly, with curl.

mod proxy;
mod transfers;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub use self::proxy::FaultProxy;
pub use self::transfers::TransferFixture;
use crate::namespaces::is_in_namespace;
use crate::program::Program;
use crate::{TestCluster, wait_for};

const BUCKET: &str = "photos";
const STORE_ADDRESS: &str = "127.0.0.1:8333";
/// The secret key of the nodes' identity.
pub const SECRET_KEY: &str = "node-secret";

/// Nodes have only the permissions that docs/s3.md lists.
const IDENTITIES: &str = r#"{"identities": [
    {"name": "admin", "credentials": [{"accessKey": "admin", "secretKey": "admin-secret"}], "actions": ["Admin"]},
    {"name": "node", "credentials": [{"accessKey": "node", "secretKey": "node-secret"}],
     "actions": ["Read", "Write", "List"]}
]}"#;

/// SeaweedFS components find each other through sockets with fixed names in /tmp, so each store needs its own /tmp.
/// The binary and the data may be in the real one.
const START_SCRIPT: &str = r#"set -e
weed=$(command -v weed)
mount -t tmpfs none /run
touch /run/weed && mount --bind "$weed" /run/weed
mkdir /run/data && mount --bind . /run/data && cd /run/data
mount -t tmpfs none /tmp
exec /run/weed server -dir=. -ip=127.0.0.1 -master.peers=none -master.telemetry=false -master.volumeSizeLimitMB=4096 \
    -volume.minFreeSpace=0 -s3 -s3.config=identities.json -s3.port.iceberg=0"#;

pub struct S3Store {
    directory: tempfile::TempDir,
    process: Child,
    pub proxy: FaultProxy,
}

impl S3Store {
    /// Starts the store and creates the bucket `photos`.
    pub async fn start() -> S3Store {
        assert!(is_in_namespace(), "the store needs its own network namespace");
        let is_installed = Command::new("sh").args(["-c", "command -v weed"]).output().unwrap().status.success();
        assert!(is_installed, "`weed` is not on PATH; hint: run `.ci/s3`, which installs SeaweedFS");
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("identities.json"), IDENTITIES).unwrap();
        let process = spawn(directory.path());
        let store = S3Store { directory, process, proxy: FaultProxy::start(STORE_ADDRESS).await };
        wait_for("the bucket is created", async || {
            try_curl(&["-X", "PUT", &format!("http://{STORE_ADDRESS}/{BUCKET}")]).await.ok()
        })
        .await;
        store.wait_until_writable().await;
        store
    }

    /// Sends SIGKILL and waits for the store to exit.
    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// Starts a killed store with its data.
    pub async fn restart(&mut self) {
        self.process = spawn(self.directory.path());
        self.wait_until_writable().await;
    }

    /// The first write allocates a volume, and concurrent writes can fail meanwhile.
    async fn wait_until_writable(&self) {
        let url = object_url("probe");
        wait_for("the store accepts writes", async || try_curl(&["-X", "PUT", "-d", "probe", &url]).await.ok()).await;
        self.delete("probe").await;
    }

    /// Returns a `cloud-node` command whose environment has only the proxy's endpoint and the nodes' credentials. Its
    /// configuration is the cluster's, with `kept` set to `location`.
    pub fn cloud_node(&self, cluster: &TestCluster, location: &str, arguments: &str) -> Program {
        let shared = fs::read_to_string(cluster.directory().join("cluster.toml")).unwrap();
        // Each command has its own file, because an earlier one may still be reading.
        let (_, config) = tempfile::NamedTempFile::new_in(cluster.directory()).unwrap().keep().unwrap();
        fs::write(&config, format!("kept = {location:?}\n{shared}")).unwrap();
        let command = Program::at(&cluster.binary, cluster.home()).words(arguments).arg("--config").arg(config);
        command.env("AWS_ENDPOINT_URL", format!("http://{}", self.proxy.address)).envs([
            ("AWS_ACCESS_KEY_ID", "node"),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
            ("AWS_ALLOW_HTTP", "true"),
        ])
    }

    /// Returns the size of each object in the bucket, by key.
    pub async fn list(&self) -> BTreeMap<String, u64> {
        let mut objects = BTreeMap::new();
        loop {
            let after = objects.keys().next_back().map_or(String::new(), |key: &String| key.replace('/', "%2F"));
            let page = curl(&[&format!("http://{STORE_ADDRESS}/{BUCKET}?list-type=2&start-after={after}")]).await;
            let page = String::from_utf8(page).unwrap();
            let entries = page.split("<Contents>").skip(1);
            objects.extend(
                entries.map(|entry| (element(entry, "Key").to_owned(), element(entry, "Size").parse().unwrap())),
            );
            if element(&page, "IsTruncated") == "false" {
                return objects;
            }
        }
    }

    pub async fn get(&self, key: &str) -> Vec<u8> {
        curl(&[&object_url(key)]).await
    }

    /// Writes an object. A range in `key`, such as `[001-100]`, writes one object for each number.
    pub async fn put(&self, key: &str, content: &[u8]) {
        let file = tempfile::NamedTempFile::new_in(self.directory.path()).unwrap();
        fs::write(&file, content).unwrap();
        curl(&["--parallel", "--parallel-max", "8", "-T", file.path().to_str().unwrap(), &object_url(key)]).await;
    }

    pub async fn delete(&self, key: &str) {
        curl(&["-X", "DELETE", &object_url(key)]).await;
    }
}

impl Drop for S3Store {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.path().join("weed.log")).unwrap_or_default();
            let problems: Vec<&str> = log.lines().filter(|line| !line.starts_with('I')).take(20).collect();
            eprintln!("--- SeaweedFS\n{}", problems.join("\n"));
        }
    }
}

fn spawn(directory: &Path) -> Child {
    let log = File::options().create(true).append(true).open(directory.join("weed.log")).unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", START_SCRIPT]).current_dir(directory);
    // With the default of seven volumes per bucket, a new store waits ten seconds before it creates the second.
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1");
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

/// Returns the URL of an object, bypassing the proxy.
fn object_url(key: &str) -> String {
    format!("http://{STORE_ADDRESS}/{BUCKET}/{key}")
}

fn curl_command() -> tokio::process::Command {
    let mut command = tokio::process::Command::new("curl");
    command.args(["--disable", "--no-progress-meter", "--fail-with-body", "--fail-early", "--noproxy", "*"]);
    command
}

/// Returns a curl command that signs its requests as the store's administrator.
fn curl_as_admin() -> tokio::process::Command {
    let mut command = curl_command();
    command.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "admin:admin-secret"]);
    command.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    command
}

async fn try_curl(arguments: &[&str]) -> Result<Vec<u8>, String> {
    let output = curl_as_admin().args(arguments).output().await.expect("this test requires curl");
    if output.status.success() { Ok(output.stdout) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

async fn curl(arguments: &[&str]) -> Vec<u8> {
    try_curl(arguments).await.unwrap_or_else(|error| panic!("curl {arguments:?}: {error}"))
}

/// Returns the text of the first XML element called `name`.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    xml.split_once(&format!("<{name}>")).unwrap().1.split_once('<').unwrap().0
}
