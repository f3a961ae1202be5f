//! A prepared run without nodes.

use std::net::TcpListener;
use std::sync::{Arc, LazyLock};

use image_cloud_client::{ClientSettings, Cluster};

use super::setup::PreparedLoadTest;
use crate::cluster::observer::DemoClusterObserver;
use crate::console::progress::{ProgressBarVisibility, ProgressDisplay};
use crate::test_fixtures::{manifest, parse_arguments};

/// Returns the URL of a port that belongs to this process, and never responds.
pub fn silent_url() -> String {
    static LISTENER: LazyLock<TcpListener> = LazyLock::new(|| TcpListener::bind("127.0.0.1:0").unwrap());
    format!("http://{}", LISTENER.local_addr().unwrap())
}

/// Returns a run that expects three nodes, none of which it has started itself.
pub fn prepared_run(words: &[&str]) -> PreparedLoadTest {
    let settings = ClientSettings::new(vec![silent_url().parse().unwrap()], 0);
    let manifest = manifest();
    PreparedLoadTest {
        plan: parse_arguments(words).resolve().unwrap(),
        run: manifest.run,
        conditions: manifest.conditions,
        max_in_flight: 50,
        host: manifest.host,
        directory: "out".into(),
        images: Vec::new(),
        notes: Vec::new(),
        progress: ProgressDisplay::new(0, ProgressBarVisibility::Hidden),
        cluster: Cluster::new(settings.clone()).unwrap(),
        behind_links: None,
        observer: Arc::new(DemoClusterObserver::offline(settings)),
        share: None,
        live_stats: Default::default(),
        page: None,
        own: None,
    }
}
