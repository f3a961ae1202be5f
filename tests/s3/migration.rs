//! Moving a cluster from local disks to a bucket, and operating it there.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::BlobKey;
use image_cloud_base::time::now;
use testkit::namespaces::run_test;
use testkit::program::quote;
use testkit::share_link::ShareLinkClient;
use testkit::wait_for;

use super::fixture::{LOCATION, NODES, S3Fixture};

/// Returns the content of each blob in a directory, by name.
fn read_blobs(directory: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap).filter(|entry| entry.file_name().len() == 64);
    entries.map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap())).collect()
}

fn remove_local_blobs(fixture: &S3Fixture) {
    NODES.into_iter().for_each(|id| fs::remove_dir_all(fixture.sharing.cluster.blob_disk(id)).unwrap());
}

/// The length of an AES-256 key followed by a nonce.
struct KeyAndNonce;

impl KeyType for KeyAndNonce {
    fn len(&self) -> usize {
        44
    }
}

/// Spends a view of the link's only image and decrypts it, as the share page does.
async fn open_link(link: &ShareLinkClient) -> Vec<u8> {
    let decode = |text: &str| BASE64_STANDARD.decode(text).unwrap();
    let (list, header) = (link.list().await, link.header().await);
    let image = &list["pictures"][0];
    let blob_key = BlobKey(decode(image["key"].as_str().unwrap()).try_into().unwrap());
    let mut sealed = blob_key.open(link.fetch_blob(image["file"].as_str().unwrap()).await).unwrap();
    let view = link.view(&header, 1).await.unwrap();
    let (secret, mut keys) = (Salt::new(HKDF_SHA256, &view.image.0).extract(&decode(&view.key)), [0; 44]);
    secret.expand(&[b"image-cloud payload v1"], KeyAndNonce).unwrap().fill(&mut keys).unwrap();
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &keys[..32]).unwrap());
    let nonce = Nonce::try_assume_unique_for_key(&keys[32..]).unwrap();
    let payload_bytes = u32::from_be_bytes(sealed[85..89].try_into().unwrap()) as usize + AES_256_GCM.tag_len();
    let (header, payload) = sealed.split_at_mut(decode(&header).len());
    key.open_in_place(nonce, Aad::from(&*header), &mut payload[..payload_bytes]).unwrap().to_vec()
}

#[test]
fn migrated_images_open_without_local_blobs_and_are_backed_up() {
    run_test(module_path!(), "migrated_images_open_without_local_blobs_and_are_backed_up", async || {
        let mut fixture = S3Fixture::start_on_disks().await;
        fixture.share(0..40).await;
        let url = fixture.sharing.run_client("share @photo.png --link Grandma=3 --original --user alice").await.1;
        fixture.wait_until_ready().await;
        let source = fixture.sharing.cluster.blob_disk(1);
        let blobs = read_blobs(&source);
        assert_eq!(blobs.len(), 42);

        // The first attempt is killed about halfway.
        let migrate = format!("migrate-images {LOCATION} --from {}", quote(&source));
        fixture.store.proxy.stall_after(blobs.values().map(Vec::len).sum::<usize>() / 2);
        let mut interrupted = fixture.command(&migrate).spawn();
        fixture.store.proxy.wait_until_stalled().await;
        interrupted.kill();
        fixture.store.proxy.clear_faults();
        let copied = fixture.blob_keys().await;
        assert!((2..42).contains(&copied.len()), "{copied:?}");

        // The second replaces a corrupt object, and does not upload the intact ones again.
        let corrupt = copied.first().unwrap();
        fixture.store.put(corrupt, &vec![0; fixture.store.get(corrupt).await.len()]).await;
        fixture.store.proxy.take_requests();
        let output = fixture.cloud_node(0, &migrate).await;
        assert!(output.contains("all verified"), "{output}");
        let requests = fixture.store.proxy.take_requests();
        let reuploaded: Vec<_> = copied.iter().filter(|key| requests.contains(&format!("PUT /photos/{key}"))).collect();
        assert_eq!(reuploaded, [corrupt]);
        assert!(read_blobs(&source) == blobs, "the source has changed");

        // No node runs with both the bucket and a disk, so repair cannot make up for the migration.
        fixture.kill_all();
        remove_local_blobs(&fixture);
        fixture.restart_all().await;
        fixture.wait_until_ready().await;
        fixture.assert_bob_opens(0..40).await;
        assert!(open_link(&ShareLinkClient::new(&fixture.sharing, &url)).await == fixture.sharing.original);

        let coordinator = fixture.sharing.cluster.wait_until_stable().await.node.0;
        fixture.sharing.cluster.kill(coordinator);
        // The link has number 41.
        fixture.share(41..42).await;
        fixture.assert_bob_opens(41..42).await;
        assert_eq!(fixture.blob_keys().await.len(), 43);
        let root = fixture.sharing.cluster.directory();
        assert!(!root.join("data/kept").exists());

        // A backup is restored into an empty prefix.
        let (backup, secrets) = (root.join("all.icb"), root.join("secrets"));
        fixture.sharing.cluster.run_client_ok(&format!("backup {}", quote(&backup))).await;
        fixture.kill_all();
        fs::rename(root.join("data/cluster"), &secrets).unwrap();
        fs::remove_dir_all(root.join("data")).unwrap();
        fixture.location = "s3://photos/restored";
        let restore = format!("restore {} 1 --secrets {}", quote(&backup), quote(&secrets));
        let output = fixture.cloud_node(0, &restore).await;
        assert!(output.contains(", 0 missing"), "{output}");
        fixture.spawn(1);
        fixture.sharing.cluster.wait_until_stable().await;
        fixture.assert_bob_opens(0..40).await;
        assert!(!root.join("data/kept").exists());
    });
}

#[test]
fn nodes_switch_one_at_a_time_and_delete_only_withdrawn_images() {
    run_test(module_path!(), "nodes_switch_one_at_a_time_and_delete_only_withdrawn_images", async || {
        let mut fixture = S3Fixture::start_on_disks().await;
        // A minute passes in a second.
        fixture.environment = vec![("CLOUD_S3_SPEEDUP", "60")];
        fixture.share(0..1).await;
        for (id, image) in NODES.into_iter().zip(1..) {
            fixture.sharing.cluster.stop(id).await;
            fixture.spawn(id);
            fixture.sharing.cluster.wait_until_stable().await;
            let status = fixture.sharing.cluster.run_client("status").await.1;
            let nodes = ["node 1 stores", "nodes 1, 2 store", "nodes 1, 2, 3 store"][usize::from(id) - 1];
            assert!(status.contains(&format!("{nodes} images in {LOCATION}")), "{status}");
            fixture.share(image..image + 1).await;
            fixture.assert_bob_opens(0..image + 1).await;
        }
        let status = fixture.sharing.cluster.run_client("status -o json").await.1;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        assert!(status["buckets"][LOCATION] == serde_json::json!(NODES) && status["nodes"].is_array(), "{status}");
        fixture.wait_until_ready().await;
        remove_local_blobs(&fixture);
        assert_eq!(fixture.blob_keys().await.len(), 4);

        fixture.store.put("family/notes.txt", b"not a blob").await;
        fixture.store.put(&format!("family-2/{}", "a".repeat(64)), b"outside the prefix").await;
        let keys = fixture.keys().await;
        fixture.share(4..5).await;
        assert_eq!(fixture.keys().await.len(), keys.len() + 1);
        fixture.store.proxy.take_requests();
        let start = now();
        fixture.sharing.run_ok("withdraw 5 --user alice").await;
        wait_for("the withdrawn blob is deleted", async || (fixture.keys().await == keys).then_some(())).await;
        fixture.assert_bob_opens(0..4).await;

        // Several collections have run meanwhile.
        let hours = now().since(start).as_secs().div_ceil(60) as usize;
        let requests = fixture.store.proxy.take_requests();
        assert!(requests.iter().filter(|request| request.contains("list-type")).count() <= hours, "{requests:#?}");
    });
}
