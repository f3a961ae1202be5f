//! Benchmarks peer-to-peer image transfers against curl: `cargo bench --bench p2p -- --help`.
//!
//! Everything runs on loopback: three nodes, `client serve` for Alice and `client fetch` for Bob. The baseline is curl
//! downloading the same files over TLS from a static file handler. Each timing covers a whole process run, including
//! startup. The runs are interleaved, and the fastest of each kind is reported. Memory is the peak reported by `/proc`
//! while the process runs.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod idle_servers;
#[path = "../support/mod.rs"]
mod support;

use std::fs::{self, File};
use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use actix_web::{App, HttpResponse, HttpServer, web};
use bytes::Bytes;
use futures::stream;
use image_cloud_base::config::secrets::{CertificateAuthority, CertificateValidity, NodeTlsCredentials};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_client::keystore::KeyStore;
use image_cloud_client::{ClientSettings, Cluster, SealedImageFile};
use image_cloud_image::ImageSizeLimits;
use image_cloud_node::http::{ServerCertificate, server_config};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::inbox::{InboxRequest, UserPresence};
use image_cloud_sharing::UserSession;
use testkit::program::{Process, Program, quote};
use testkit::{TestCluster, test_png, wait_for};

use support::{arg_or, describe_machine, format_verdict, print_help_if_requested};

const HELP: &str = "Benchmark peer-to-peer image transfers against curl over TLS.\n\ncargo bench --bench p2p [-- \
     OPTIONS]\n  --rounds N      runs per method (default: 5)\n  --files N       number of 2 MB files, in addition to \
     one 100 MB file (default: 200)\n  --people N      number of idle users connected to the relay; 0 skips this test \
     (default: 1000)";

const DIRECT_TARGET: f64 = 0.6;
const RELAY_TARGET: f64 = 0.3;
const MEMORY_TARGET_MIB: f64 = 32.0;

/// An address with no listener.
const UNREACHABLE_ADDRESS: &str = "127.0.0.1:1";

fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    let (rounds, files, users) = (arg_or("--rounds", 5), arg_or("--files", 200), arg_or("--people", 1000));
    println!("{}", describe_machine());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        for (name, files, bytes) in [("100 MB", 1, 100_000_000), ("2 MB", files, 2_000_000)] {
            println!("\n{files} × {name}");
            compare(rounds, files, bytes).await;
        }
        println!("\nrelay overhead on the nodes");
        idle_servers::bench_relayed_transfers().await;
        if users > 0 {
            idle_servers::bench_idle_users(users).await;
        }
    });
}

async fn compare(rounds: usize, files: usize, bytes: usize) {
    let fixture = P2pTransferFixture::start(files, bytes).await;
    let baseline_url = start_baseline_server(fixture.path("alice")).await;
    let mut alice = fixture.serve();
    let recipient = fixture.open_session("bob").await;
    let mut node = wait_for("Alice is online and connected to a relay", async || {
        recipient.inbox().await.ok()?.into_iter().find_map(|item| item.item.presence?.node)
    })
    .await;
    let (mut curl, mut direct, mut relayed, mut memory) = (f64::MAX, f64::MAX, f64::MAX, 0.0);
    for _ in 0..rounds {
        let destination = fixture.create_empty_dir("curl");
        let command = Program::at("curl", &destination).args([
            "-sk",
            "--fail",
            &format!("{baseline_url}/[1-{files}]"),
            "-o",
            &format!("{}/#1", destination.display()),
        ]);
        curl = time_command(command, &mut 0.0).await.min(curl);

        let destination = fixture.create_empty_dir("direct");
        let fetch =
            |destination: &Path| fixture.client_command(&format!("fetch all --user bob -o {}", quote(destination)));
        direct = time_command(fetch(&destination), &mut memory).await.min(direct);
        assert_eq!(fs::read_dir(&destination).unwrap().count(), files);
        fixture.offer_all().await;

        let owner = fixture.open_session("alice").await;
        let presence = UserPresence { addresses: vec![UNREACHABLE_ADDRESS.parse().unwrap()], node: Some(node) };
        owner.send_inbox_request(&InboxRequest::Appear(presence)).await.unwrap();
        relayed = time_command(fetch(&fixture.create_empty_dir("relayed")), &mut memory).await.min(relayed);
        fixture.offer_all().await;
        // Restart Alice's server so that it announces her real addresses again.
        alice.kill();
        alice = fixture.serve();
        node = wait_for("Alice is back online", async || {
            let presence = recipient.inbox().await.ok()?.into_iter().find_map(|item| item.item.presence)?;
            presence.node.filter(|_| presence.addresses != [UNREACHABLE_ADDRESS.parse().unwrap()])
        })
        .await;
    }
    let megabytes = (files * bytes) as f64 / 1e6;
    let print_row =
        |label: &str, seconds: f64| println!("  {label:<16} {seconds:>7.3} s  {:>6.0} MB/s", megabytes / seconds);
    print_row("curl", curl);
    print_row("direct", direct);
    print_row("relayed", relayed);
    let print_target = |label: &str, ratio: f64, min_ratio: f64| {
        println!("  {label}: {ratio:.2}, {}", format_verdict(&format!("≥ {min_ratio}"), || ratio >= min_ratio));
    };
    print_target("direct vs curl", curl / direct, DIRECT_TARGET);
    print_target("relayed vs direct", direct / relayed, RELAY_TARGET);
    let serve_memory = peak_mib(alice.id()).unwrap_or_default();
    for (subcommand, mebibytes) in [("fetch", memory), ("serve", serve_memory)] {
        println!(
            "  {subcommand}: {mebibytes:.1} MiB, {}",
            format_verdict("≤ 32 MiB", || mebibytes <= MEMORY_TARGET_MIB)
        );
    }
}

/// A cluster and the sealed files that Alice offers to Bob.
struct P2pTransferFixture {
    cluster: TestCluster,
    files: Vec<SealedImageFile>,
}

impl P2pTransferFixture {
    async fn start(files: usize, bytes: usize) -> P2pTransferFixture {
        let mut fixture = P2pTransferFixture { cluster: TestCluster::start(3, "").await, files: Vec::new() };
        for name in ["alice", "bob", "carol"] {
            assert!(fixture.client_command(&format!("register {name}")).output().status.success());
        }
        let originals = fixture.create_empty_dir("originals");
        let mut share = format!("share --to bob=1 --user alice -o {}/", quote(fixture.create_empty_dir("alice")));
        for number in 1..=files {
            let original = originals.join(format!("{number}.png"));
            fs::write(&original, test_png(number as u8)).unwrap();
            share += &format!(" {}", quote(&original));
        }
        if files == 1 {
            share = share.replace("alice/ ", "alice/locked_1.png ");
        }
        assert!(fixture.client_command(&share).output().status.success());
        for number in 1..=files {
            let path = fixture.path("alice").join(format!("locked_{number}.png"));
            let mut file = SealedImageFile::parse(fs::read(&path).unwrap().into(), ImageSizeLimits::default()).unwrap();
            // Transfers do not parse the file, so pad it to the target size with random bytes.
            let mut padded = file.bytes.to_vec();
            padded.resize_with(bytes, rand::random);
            fs::write(&path, &padded).unwrap();
            file.bytes = padded.into();
            fixture.files.push(file);
        }
        fixture.offer_all().await;
        fixture
    }

    async fn offer_all(&self) {
        let alice = self.open_session("alice").await;
        let bob = alice.resolve_user("bob").await.unwrap();
        for file in &self.files {
            alice.offer(file, bob).await.unwrap();
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// Creates an empty directory, replacing any existing one.
    fn create_empty_dir(&self, name: &str) -> PathBuf {
        let path = self.path(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path).unwrap();
        path
    }

    fn client_command(&self, arguments: &str) -> Program {
        self.cluster.client_command(&format!("{arguments} --keys {}", quote(self.path("keys"))))
    }

    /// Starts `client serve` for Alice.
    fn serve(&self) -> Process {
        self.client_command("serve --user alice --page-port 0").spawn()
    }

    async fn open_session(&self, name: &str) -> UserSession {
        let nodes = self.cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
        let cluster = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
        let identity = cluster.identity().await.unwrap();
        let keys = KeyStore::open(&self.path("keys")).unwrap();
        UserSession::open(cluster, identity, &keys, Some(name), &|_| unreachable!("no passphrase")).await.unwrap()
    }
}

/// Runs a command and returns the elapsed seconds. Raises `memory` to the process's peak, in MiB, if that is higher.
async fn time_command(command: Program, memory: &mut f64) -> f64 {
    let start = now();
    let mut child = command.spawn();
    let pid = child.id();
    let status = loop {
        if let Some(status) = child.exit_status() {
            break status;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        *memory = peak_mib(pid).unwrap_or_default().max(*memory);
    };
    let elapsed = now().since(start).as_secs_f64();
    assert!(status.success(), "{status}: {}", child.stderr());
    elapsed
}

fn peak_mib(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim().trim_end_matches(" kB").parse::<f64>().ok().map(|kibibytes| kibibytes / 1024.0)
}

/// Serves the sealed files in `directory` by number over TLS, and returns the base URL.
async fn start_baseline_server(directory: PathBuf) -> String {
    let validity = CertificateValidity::for_node(unix_millis() / 1000);
    let ca = CertificateAuthority::generate(validity).unwrap();
    let issued = ca.issue(NodeId(1), &[], validity).unwrap();
    let (certificate, key) = (&issued.certificate_pem, &issued.key_pem);
    let credentials =
        NodeTlsCredentials::new(NodeId(1), ca.certificate_pem(), certificate, key, validity.from_s + 1).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    let directory = web::Data::new(directory);
    let handler = async |directory: web::Data<PathBuf>, number: web::Path<u32>| {
        let file = File::open(directory.join(format!("locked_{number}.png"))).unwrap();
        let bytes = file.metadata().unwrap().len();
        let chunks = stream::try_unfold(file, |mut file| async move {
            let mut chunk = vec![0; 64 << 10];
            let read = Read::read(&mut file, &mut chunk)?;
            chunk.truncate(read);
            Ok::<_, std::io::Error>((read > 0).then(|| (Bytes::from(chunk), file)))
        });
        HttpResponse::Ok().body(actix_web::body::SizedStream::new(bytes, chunks))
    };
    let app = move || App::new().app_data(directory.clone()).route("/{number}", web::get().to(handler));
    let server = HttpServer::new(app).workers(1).disable_signals();
    tokio::spawn(
        server
            .listen_rustls_0_23(
                listener,
                server_config(Arc::new(ServerCertificate::new(&credentials).unwrap())).unwrap(),
            )
            .unwrap()
            .run(),
    );
    address
}
