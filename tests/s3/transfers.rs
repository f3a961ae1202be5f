//! Large blobs are streamed, in both directions.

use testkit::binary_paths::binary;
use testkit::namespaces::run_test_exclusive;
use testkit::s3::TransferFixture;

/// Runs alone, because it saturates the host.
#[test]
fn concurrent_multipart_transfers_use_bounded_memory() {
    run_test_exclusive(module_path!(), "concurrent_multipart_transfers_use_bounded_memory", async || {
        let mut fixture = TransferFixture::start(&binary("cloud-node"), 10, 64 << 20).await;
        fixture.upload_all().await;
        fixture.download_all().await;
        let growth = fixture.memory_growth_mib();
        println!("peak memory growth: {growth:.0} MiB");
        assert!(growth <= 200.0);
    });
}
