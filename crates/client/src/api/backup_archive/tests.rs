use std::sync::atomic::{AtomicBool, Ordering};

use image_cloud_protocol::backup;
use image_cloud_protocol::backup::RecordCounts;
use image_cloud_protocol::backup_archive::encode_blob_ref;
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::{ClusterId, LogPosition};

use super::*;
use crate::test_fixtures::{connect, rejection, response, start_node};

fn blob(content: &str) -> BlobRef {
    BlobRef { hash: FileHash(*blake3::hash(content.as_bytes()).as_bytes()), bytes: content.len() as u64 }
}

fn backup_response(contents: &[&str]) -> Vec<u8> {
    let mut body: Vec<u8> = contents.iter().flat_map(|content| encode_blob_ref(blob(content))).collect();
    let metadata = BackupMetadata {
        cluster: ClusterId([1; 32]),
        position: LogPosition::default(),
        made_unix_ms: 0,
        keys: Vec::new(),
        members: Vec::new(),
        amount: RecordCounts::default(),
    };
    backup::write(&metadata, &7_u64, &mut body).unwrap();
    response(200, &[(route::BLOB_COUNT, contents.len())], &body)
}

/// Serves three blobs. Each connection breaks after three bytes of the body.
fn blob_response(path: &str) -> Vec<u8> {
    let stored = ["ab", "cde", "fghijklm"].into_iter().find(|content| path.contains(&blob(content).hash.to_string()));
    let Some(content) = stored else { return rejection(ProblemCode::NotFound) };
    let offset: usize = path.split_once("&from=").unwrap().1.parse().unwrap();
    let rest = &content.as_bytes()[offset..];
    let mut bytes = response(200, &[], rest);
    bytes.truncate(bytes.len() - rest.len().saturating_sub(3));
    bytes
}

#[tokio::test]
async fn archive_resumes_blobs_smallest_first_and_counts_the_omitted_ones() {
    let has_started = AtomicBool::new(false);
    let respond = move |path: &str| {
        if path.starts_with(route::BLOB) {
            has_started.store(true, Ordering::Relaxed);
            blob_response(path)
        } else if has_started.load(Ordering::Relaxed) {
            backup_response(&["fghijklm", "ab", "cde", "x", "new"])
        } else {
            backup_response(&["fghijklm", "ab", "cde", "x", "y", "z"])
        }
    };
    let download = connect(&[start_node(respond).await]).backup_with_images().await.unwrap();
    assert_eq!(download.blob_bytes(), 16);

    let mut archive: Vec<u8> = Vec::new();
    let append = |bytes: &[u8]| -> Result<(), ClientError> {
        archive.extend_from_slice(bytes);
        Ok(())
    };
    let summary = download.write(append).await.unwrap();
    assert_eq!((summary.included, summary.withdrawn, summary.missing), (3, 2, 1));

    let mut expected = ArchiveRecord::State { bytes: 0 }.encode();
    for content in ["ab", "cde", "fghijklm"] {
        expected.extend(ArchiveRecord::Blob(blob(content)).encode());
        expected.extend(content.bytes());
    }
    expected.extend(ArchiveRecord::End { blobs: 3 }.encode());
    assert!(archive.ends_with(&expected));
}

async fn back_up(cluster: &Cluster) -> Result<BackupArchiveSummary, ClientError> {
    cluster.backup_with_images().await?.write(|_| Ok(())).await
}

#[tokio::test]
async fn failed_backup_names_the_node_and_the_cause() {
    for (bytes, cause) in [
        (response(200, &[], b""), "lacks the header"),
        (response(200, &[(route::BLOB_COUNT, 2)], &encode_blob_ref(blob("ab"))), "the blob list is truncated"),
        (response(200, &[(route::BLOB_COUNT, 0)], b"text"), "not a backup file"),
        // The node also sends this response in place of the blob.
        (backup_response(&["ab"]), "does not match its hash"),
    ] {
        let nodes = [start_node(move |_| bytes.clone()).await];
        let error = back_up(&connect(&nodes)).await.unwrap_err().to_string();
        assert!(error.starts_with(&format!("node at {}: ", nodes[0].url)) && error.contains(cause), "{error}");
    }
}
