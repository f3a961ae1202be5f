//! Benchmarks peer-to-peer image transfers against curl: `cargo bench --bench peers -- --help`.
//!
//! Everything runs on loopback: three nodes, `client serve` for Alice and `client fetch` for Bob. The baseline is curl
//! downloading the same files over TLS from a static file handler. Each timing covers a whole process run, including
//! startup. The runs are interleaved, and the fastest of each kind is reported. Memory is the peak reported by `/proc`
//! while the process runs.

#![expect(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop")]

mod idle_servers;
#[path = "../support/mod.rs"]
mod support;

use std::fs::{self, File};
use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use actix_web::{App, HttpResponse, HttpServer, web};
use bytes::Bytes;
use futures::stream;
use image_cloud_base::config::secrets::{Authority, Credentials, Validity};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::inbox::{LetterRequest, Presence};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_client::keystore::KeyStore;
use image_cloud_client::sharing::Person;
use image_cloud_client::{ClientSettings, Cluster, SealedFile};
use image_cloud_image::Limits;
use image_cloud_node::http::{Certificate, server_config};
use testkit::{TestCluster, picture, wait_for};
use tokio::io::AsyncReadExt;

use support::{argument, helped, machine, verdict};

const HELP: &str = "\
How fast pictures get from one person's machine to another's, beside curl over TLS.

cargo bench --bench peers [-- OPTIONS]
  --rounds N      runs of each (5)
  --files N       of 2 MB each (200), beside one of 100 MB
  --people N      who wait to be called (1000); 0 leaves that out";

const DIRECT_TARGET: f64 = 0.6;
const THROUGH_A_NODE_TARGET: f64 = 0.3;
const MEMORY_TARGET_MIB: f64 = 32.0;

/// An address with no listener.
const NOWHERE: &str = "127.0.0.1:1";

fn main() {
    if helped(HELP) {
        return;
    }
    let (rounds, files, people) = (argument("--rounds", 5), argument("--files", 200), argument("--people", 1000));
    println!("{}", machine());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        for (name, files, bytes) in [("one file of 100 MB", 1, 100_000_000), ("files of 2 MB", files, 2_000_000)] {
            println!("\n{files} × {name}");
            compare(rounds, files, bytes).await;
        }
        println!("\nwhat the nodes pay");
        idle_servers::transfers().await;
        if people > 0 {
            idle_servers::many(people).await;
        }
    });
}

async fn compare(rounds: usize, files: usize, bytes: usize) {
    let scene = Scene::begin(files, bytes).await;
    let yardstick = bare(scene.path("alice")).await;
    let mut alice = scene.serve();
    let reader = scene.person("bob").await;
    let mut node = wait_for("alice is here, and waits at a node", async || {
        reader.letters().await.ok()?.into_iter().find_map(|read| read.letter.presence?.node)
    })
    .await;
    let (mut curl, mut direct, mut joined, mut memory) = (f64::MAX, f64::MAX, f64::MAX, 0.0);
    for _ in 0..rounds {
        let to = scene.fresh("curl");
        let mut command = tokio::process::Command::new("curl");
        command.args(["-sk", "--fail", &format!("{yardstick}/[1-{files}]"), "-o", &format!("{}/#1", to.display())]);
        curl = run(&mut command, &mut 0.0).await.min(curl);

        let to = scene.fresh("direct");
        let fetch = |to: &Path| scene.client(&format!("fetch all --user bob -o {}", to.display()));
        direct = run(&mut fetch(&to), &mut memory).await.min(direct);
        assert_eq!(fs::read_dir(&to).unwrap().count(), files);
        scene.offer_again().await;

        let owner = scene.person("alice").await;
        let presence = Presence { addresses: vec![NOWHERE.parse().unwrap()], node: Some(node) };
        owner.write(&LetterRequest::Appear(presence)).await.unwrap();
        joined = run(&mut fetch(&scene.fresh("joined")), &mut memory).await.min(joined);
        scene.offer_again().await;
        // Restart Alice's server so that it announces her real addresses again.
        alice.kill().await.unwrap();
        alice = scene.serve();
        node = wait_for("alice is here again", async || {
            let presence = reader.letters().await.ok()?.into_iter().find_map(|read| read.letter.presence)?;
            presence.node.filter(|_| presence.addresses != [NOWHERE.parse().unwrap()])
        })
        .await;
    }
    let megabytes = (files * bytes) as f64 / 1e6;
    let line = |what: &str, seconds: f64| println!("  {what:<16} {seconds:>7.3} s  {:>6.0} MB/s", megabytes / seconds);
    line("curl", curl);
    line("direct", direct);
    line("through a node", joined);
    let target = |what: &str, ratio: f64, least: f64| {
        println!("  {what}: {ratio:.2}, {}", verdict(&format!("≥ {least}"), || ratio >= least));
    };
    target("direct beside curl", curl / direct, DIRECT_TARGET);
    target("through a node beside direct", direct / joined, THROUGH_A_NODE_TARGET);
    let serving = peak_mib(alice.id().unwrap()).unwrap_or_default();
    for (who, mebibytes) in [("fetch", memory), ("serve", serving)] {
        println!("  {who}: {mebibytes:.1} MiB, {}", verdict("≤ 32 MiB", || mebibytes <= MEMORY_TARGET_MIB));
    }
}

/// A cluster and the sealed files that Alice offers to Bob.
struct Scene {
    cluster: TestCluster,
    files: Vec<SealedFile>,
}

impl Scene {
    async fn begin(files: usize, bytes: usize) -> Scene {
        let mut scene = Scene { cluster: TestCluster::start(3, "").await, files: Vec::new() };
        for name in ["alice", "bob", "carol"] {
            assert!(
                scene
                    .client(&format!("register {name}"))
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .status()
                    .await
                    .unwrap()
                    .success()
            );
        }
        let originals = scene.fresh("originals");
        let mut share = format!("share --to bob=1 --user alice -o {}/", scene.fresh("alice").display());
        for number in 1..=files {
            let original = originals.join(format!("{number}.png"));
            fs::write(&original, picture(number as u8)).unwrap();
            share += &format!(" {}", original.display());
        }
        if files == 1 {
            share = share.replace("alice/ ", "alice/locked_1.png ");
        }
        assert!(scene.client(&share).stderr(Stdio::null()).status().await.unwrap().success());
        for number in 1..=files {
            let path = scene.path("alice").join(format!("locked_{number}.png"));
            let mut file = SealedFile::of(fs::read(&path).unwrap().into(), Limits::default()).unwrap();
            // Transfers do not parse the file, so pad it to the target size with random bytes.
            let mut long = file.bytes.to_vec();
            long.resize_with(bytes, rand::random);
            fs::write(&path, &long).unwrap();
            file.bytes = long.into();
            scene.files.push(file);
        }
        scene.offer_again().await;
        scene
    }

    async fn offer_again(&self) {
        let alice = self.person("alice").await;
        let bob = alice.user("bob").await.unwrap();
        for file in &self.files {
            alice.offer(file, bob).await.unwrap();
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// Creates an empty directory, replacing any existing one.
    fn fresh(&self, name: &str) -> PathBuf {
        let path = self.path(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path).unwrap();
        path
    }

    fn client(&self, arguments: &str) -> tokio::process::Command {
        self.cluster.client_command(&format!("{arguments} --keys {}", self.path("keys").display()))
    }

    /// Starts `client serve` for Alice.
    fn serve(&self) -> tokio::process::Child {
        let mut serve = self.client("serve --user alice --page-port 0");
        serve.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap()
    }

    async fn person(&self, name: &str) -> Person {
        let nodes = self.cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
        let cluster = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
        let about = cluster.identity().await.unwrap();
        let keys = KeyStore::open(&self.path("keys")).unwrap();
        Person::open(cluster, about, &keys, Some(name), &|_| unreachable!("no passphrase")).await.unwrap()
    }
}

/// Runs a command and returns the elapsed seconds. Raises `memory` to the process's peak, in MiB, if that is higher.
async fn run(command: &mut tokio::process::Command, memory: &mut f64) -> f64 {
    let start = now();
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = child.id().unwrap();
    let status = loop {
        if let Ok(status) = tokio::time::timeout(Duration::from_millis(5), child.wait()).await {
            break status.unwrap();
        }
        *memory = peak_mib(pid).unwrap_or_default().max(*memory);
    };
    let took = now().since(start).as_secs_f64();
    let mut said = String::new();
    child.stderr.take().unwrap().read_to_string(&mut said).await.unwrap();
    assert!(status.success(), "{command:?}: {status}, {said}");
    took
}

fn peak_mib(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim().trim_end_matches(" kB").parse::<f64>().ok().map(|kibibytes| kibibytes / 1024.0)
}

/// Serves the sealed files in `directory` by number over TLS, and returns the base URL.
async fn bare(directory: PathBuf) -> String {
    let valid = Validity::of_node(unix_millis() / 1000);
    let authority = Authority::fresh(valid).unwrap();
    let issued = authority.issue(NodeId(1), &[], valid).unwrap();
    let (certificate, key) = (&issued.certificate_pem, &issued.key_pem);
    let credentials =
        Credentials::new(NodeId(1), authority.certificate_pem(), certificate, key, valid.from_s + 1).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    let directory = web::Data::new(directory);
    let file = async |directory: web::Data<PathBuf>, number: web::Path<u32>| {
        let file = File::open(directory.join(format!("locked_{number}.png"))).unwrap();
        let bytes = file.metadata().unwrap().len();
        let pieces = stream::try_unfold(file, |mut file| async move {
            let mut piece = vec![0; 64 << 10];
            let read = Read::read(&mut file, &mut piece)?;
            piece.truncate(read);
            Ok::<_, std::io::Error>((read > 0).then(|| (Bytes::from(piece), file)))
        });
        HttpResponse::Ok().body(actix_web::body::SizedStream::new(bytes, pieces))
    };
    let app = move || App::new().app_data(directory.clone()).route("/{number}", web::get().to(file));
    let server = HttpServer::new(app).workers(1).disable_signals();
    tokio::spawn(
        server
            .listen_rustls_0_23(listener, server_config(Arc::new(Certificate::new(&credentials).unwrap())).unwrap())
            .unwrap()
            .run(),
    );
    address
}
