//! Large transfers between curl and one node that stores its blobs in the bucket.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_protocol::blobs::route::BLOBS;
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::share_links::route::SHARE_LINKS;
use image_cloud_protocol::share_links::{CreateShareLinkRequest, CreateShareLinkResponse, ShareLinkImage};
use image_cloud_protocol::user::UnixMillis;
use tokio::process::Command;

use super::{BUCKET, S3Store, STORE_ADDRESS, curl_as_admin, curl_command, object_url};
use crate::users::{TestUser, read_header, unique_request_id};
use crate::{RELAXED_TIMINGS, TestCluster, test_png};

/// A node, a store, and the files to transfer. The node bypasses the proxy.
pub struct TransferFixture {
    cluster: TestCluster,
    _store: S3Store,
    user: TestUser,
    image_header: String,
    blobs: Vec<BlobRef>,
    /// The number of the share link that references each uploaded blob.
    links: Vec<u64>,
    idle_memory_mib: f64,
}

impl TransferFixture {
    /// Starts `binary`, and writes `count` files of `bytes` bytes.
    pub async fn start(binary: &Path, count: usize, bytes: usize) -> TransferFixture {
        let store = S3Store::start().await;
        let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
        binary.clone_into(&mut cluster.binary);
        let node = store.cloud_node(&cluster, &format!("s3://{BUCKET}"), "1");
        cluster.spawn_with_command(1, node.env("AWS_ENDPOINT_URL", format!("http://{STORE_ADDRESS}")));
        cluster.wait_until_stable().await;
        let user = TestUser::register(&cluster, "alice", 1).await;
        let sealed = user.seal(&cluster.url(1), &test_png(1), "").await.unwrap();
        let write_file = |number: usize| {
            let mut content = vec![0; bytes];
            blake3::Hasher::new().update(&number.to_be_bytes()).finalize_xof().fill(&mut content);
            let blob = BlobRef { hash: FileHash(*blake3::hash(&content).as_bytes()), bytes: bytes as u64 };
            fs::write(file_of(&cluster, blob), content).unwrap();
            blob
        };
        TransferFixture {
            blobs: (0..count).map(write_file).collect(),
            image_header: BASE64_STANDARD.encode(read_header(&sealed)),
            idle_memory_mib: memory_mib(&cluster, "VmRSS:"),
            links: Vec::new(),
            cluster,
            _store: store,
            user,
        }
    }

    /// Uploads all files concurrently, and references each from a share link.
    pub async fn upload_all(&mut self) {
        let upload = |blob: &BlobRef| {
            let file = file_of(&self.cluster, *blob);
            let mut command = self.signed_curl("PUT", BLOBS, fs::read(&file).unwrap());
            command.arg("--upload-file").arg(file);
            run(command)
        };
        join_all(self.blobs.iter().map(upload)).await;
        for blob in &self.blobs {
            // The owner downloads a link's list, which a node cannot tell from an image.
            let request = CreateShareLinkRequest {
                id: UserId(blob.hash.0),
                until: UnixMillis(unix_millis() + 86_400_000),
                list: *blob,
                images: vec![ShareLinkImage { file: *blob, header: self.image_header.clone() }],
                views: 1,
                note: String::new(),
            };
            let response = self.user.post_with_retries(&self.cluster, SHARE_LINKS, &request, unique_request_id()).await;
            let response: CreateShareLinkResponse = response.unwrap();
            self.links.push(response.number);
        }
    }

    /// Downloads all blobs concurrently through the node, and verifies them.
    pub async fn download_all(&self) {
        let download = async |index: usize| {
            let content = run(self.download_command(index)).await;
            assert_eq!(blake3::hash(&content), self.blobs[index].hash.0);
        };
        join_all((0..self.blobs.len()).map(download)).await;
    }

    /// Returns how long curl takes to download one blob through the node.
    pub async fn time_node_download(&self, index: usize) -> Duration {
        time(self.download_command(index)).await
    }

    /// Returns how long curl takes to download one blob from the store.
    pub async fn time_direct_download(&self, index: usize) -> Duration {
        let mut command = curl_as_admin();
        command.arg(object_url(&self.blobs[index].hash.to_string()));
        time(command).await
    }

    /// Returns how far the node's peak resident memory exceeds its memory before the first transfer, in MiB.
    pub fn memory_growth_mib(&self) -> f64 {
        memory_mib(&self.cluster, "VmHWM:") - self.idle_memory_mib
    }

    fn download_command(&self, index: usize) -> Command {
        self.signed_curl("GET", &format!("{BLOBS}?letter={}", self.links[index]), Vec::new())
    }

    fn signed_curl(&self, method: &'static str, path: &str, body: Vec<u8>) -> Command {
        let request = self.user.sign_request(method, path, body, unique_request_id());
        let mut command = curl_command();
        command.args(["-H", &format!("authorization: {}", request.authorization)]);
        command.args(["-H", &format!("idempotency-key: {}", request.id)]).arg(self.cluster.url(1) + path);
        command
    }
}

fn file_of(cluster: &TestCluster, blob: BlobRef) -> PathBuf {
    cluster.directory().join(blob.hash.to_string())
}

fn memory_mib(cluster: &TestCluster, field: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pids()[0])).unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    value.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

async fn run(mut command: Command) -> Vec<u8> {
    let output = command.output().await.unwrap();
    let start_of_body = String::from_utf8_lossy(&output.stdout[..output.stdout.len().min(500)]).into_owned();
    assert!(output.status.success(), "{}{start_of_body}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

async fn time(mut command: Command) -> Duration {
    let start = now();
    assert!(command.stdout(Stdio::null()).status().await.unwrap().success());
    now().since(start)
}
