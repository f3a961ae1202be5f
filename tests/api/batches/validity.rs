//! A resumed batch reuses each result that is still valid, for free, and reports no other earlier result.
//!
//! A batch has one image for each combination of a change to its files and a change to its permissions. The changes
//! happen between two runs.

use std::fs;
use std::path::Path;

use serde_json::Value;
use testkit::program::Program;
use testkit::{SharingFixture, test_png, wait_for};

use super::{UnfinishedRun, block_image, bobs_keys, counters, json_lines, run_unfinished, start_with_photos};

const ENCRYPT: &str = "encrypt @trip - --owner alice --to bob=9 -o @sealed/";
const VIEW: &str = "view @got @blocked.png --user bob -o @opened/";
const LEASE: &str = "lease @got @blocked.png --views 2 --for 1h --user bob";
const VIEW_OFFLINE: &str = "view @got @blocked.png --user bob --offline -o @offline/";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Files {
    Intact,
    InputReplaced,
    ResultDeleted,
    ResultEdited,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Permission {
    Valid,
    Revoked,
    Expired,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    /// The image and its balance are those of the first run.
    Reused,
    Redone,
    Failed,
}

struct Case {
    name: String,
    files: Files,
    permission: Permission,
}

async fn check_changed_files_and_permissions(fixture: &SharingFixture) {
    fs::create_dir(fixture.path("trip")).unwrap();
    for (seed, case) in (100..).zip(cases()) {
        fs::write(fixture.path(&format!("trip/{}.png", case.name)), test_png(seed)).unwrap();
    }
    let sealed = run_unfinished(fixture, ENCRYPT).await;
    testkit::files::copy_dir(&fixture.path("sealed"), &fixture.path("got"));
    let viewed = run_unfinished(fixture, VIEW).await;
    let leased = run_unfinished(fixture, LEASE).await;
    let viewed_offline = run_unfinished(fixture, VIEW_OFFLINE).await;

    fixture.run_ok(&format!("revoke {} bob --user alice", sealed_files(Permission::Revoked))).await;
    fixture.run_ok(&format!("expire {} --in 0s --user alice", sealed_files(Permission::Expired))).await;
    for (seed, case) in (200..).zip(cases()) {
        for run in [&sealed, &viewed, &viewed_offline] {
            case.change_result(case.path(run, "output"));
        }
        if case.files == Files::InputReplaced {
            fs::write(case.path(&sealed, "input"), test_png(seed)).unwrap();
        }
    }

    let sealed_again = repeat(fixture, ENCRYPT, &sealed, Case::expected_of_encrypt).await;
    for case in cases() {
        if case.received_files() == Files::InputReplaced {
            fs::copy(case.path(&sealed_again, "output"), case.path(&viewed, "input")).unwrap();
        }
    }
    let viewed_again = repeat(fixture, VIEW, &viewed, Case::expected_of_view).await;
    let viewed_offline_again = repeat(fixture, VIEW_OFFLINE, &viewed_offline, Case::expected_of_offline_view).await;
    assert_originals_are_saved(fixture, &viewed_again);
    assert_originals_are_saved(fixture, &viewed_offline_again);
    assert_eq!(counters(fixture, "got", "spent").await, vec![1; cases().len()]);

    for case in cases() {
        let image = leased.results[&case.name]["image"].as_str().unwrap();
        case.change_result(&bobs_keys(fixture).join("leases").join(image));
    }
    repeat(fixture, LEASE, &leased, Case::expected_of_lease).await;

    let corrupt = "got/locked_ResultEditedValid.png";
    let paid = counters(fixture, corrupt, "leased").await;
    let fresh_lease = fixture.expand_args(&format!("lease @{corrupt} --views 1 --for 2h --user bob"));
    let (_, _, stderr) = fixture.cluster.run_client(&fresh_lease).await;
    assert!(stderr.contains("is corrupt"), "{stderr}");
    assert_eq!(counters(fixture, corrupt, "leased").await, paid, "a lease that cannot be stored must cost nothing");
}

async fn check_ended_leases(fixture: &SharingFixture) {
    fixture.run_ok("encrypt @pair --owner alice --to bob=9 --leases-returnable -o @leased/").await;
    let lease = "lease @leased @blocked.png --views 1 --for 1h --user bob";
    let first = run_unfinished(fixture, lease).await;
    fixture.run_ok("lease return @leased/locked_a.png --views 1 --user bob").await;
    fixture.run_ok("view @leased/locked_b.png --offline --user bob -o @b.png").await;
    let second = run_unfinished(fixture, lease).await;
    assert_eq!(outcome("a", &first, &second), Outcome::Reused, "a returned lease");
    assert_eq!(outcome("b", &first, &second), Outcome::Reused, "a used lease");

    let short_lease = lease.replace("1h", "1ms");
    let first = run_unfinished(fixture, &short_lease).await;
    wait_for("the expired lease to be replaced", async || {
        let second = run_unfinished(fixture, &short_lease).await;
        (outcome("a", &first, &second) == Outcome::Redone).then_some(())
    })
    .await;
}

async fn check_retired_key(fixture: &SharingFixture) {
    let owned = "encrypt @photo.png - --owner alice -o @owned/";
    let unowned = "encrypt @photo.png - -o @unowned/";
    let first_owned = run_unfinished(fixture, owned).await;
    let first_unowned = run_unfinished(fixture, unowned).await;
    let second_unowned = run_unfinished(fixture, unowned).await;
    assert_eq!(outcome("photo", &first_unowned, &second_unowned), Outcome::Reused);

    let inspected = json_lines(fixture, "inspect @owned/locked_photo.png").await;
    let key = inspected[0]["key_id"].as_str().unwrap();
    for action in ["rotate", &format!("retire {key}")] {
        let program = Program::new("cloud-node", fixture.cluster.directory());
        program.words(&format!("key {action} --config cluster.toml")).run().expect_success();
    }
    for (command, first) in [(owned, first_owned), (unowned, first_unowned)] {
        let second = run_unfinished(fixture, command).await;
        assert_eq!(outcome("photo", &first, &second), Outcome::Redone, "{command}");
    }
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for files in [Files::Intact, Files::InputReplaced, Files::ResultDeleted, Files::ResultEdited] {
        for permission in [Permission::Valid, Permission::Revoked, Permission::Expired] {
            cases.push(Case { name: format!("{files:?}{permission:?}"), files, permission });
        }
    }
    cases
}

impl Case {
    /// A new image would undo the owner's revocation or expiry.
    fn expected_of_encrypt(&self) -> Outcome {
        match (self.files, self.permission) {
            (Files::Intact, _) => Outcome::Reused,
            (_, Permission::Valid) => Outcome::Redone,
            // A new image would undo what the owner took away.
            (_, Permission::Revoked | Permission::Expired) => Outcome::Failed,
        }
    }

    /// Returns what has happened to the recipient's files. An edit that was withheld replaces nothing.
    fn received_files(&self) -> Files {
        let is_withheld = self.files == Files::InputReplaced && self.permission != Permission::Valid;
        if is_withheld { Files::Intact } else { self.files }
    }

    fn expected_of_view(&self) -> Outcome {
        match (self.received_files(), self.permission) {
            (Files::Intact, _) => Outcome::Reused,
            (Files::InputReplaced, _) => Outcome::Redone,
            (Files::ResultDeleted | Files::ResultEdited, Permission::Revoked) => Outcome::Failed,
            // The view was spent before any expiry, so the cluster sends its key again.
            (Files::ResultDeleted | Files::ResultEdited, _) => Outcome::Reused,
        }
    }

    /// A lease outlasts its permission. The new input has no lease.
    fn expected_of_offline_view(&self) -> Outcome {
        match self.received_files() {
            Files::Intact | Files::ResultDeleted | Files::ResultEdited => Outcome::Reused,
            Files::InputReplaced => Outcome::Failed,
        }
    }

    fn expected_of_lease(&self) -> Outcome {
        match (self.received_files(), self.permission) {
            (Files::Intact, _) => Outcome::Reused,
            (Files::InputReplaced, _) | (Files::ResultDeleted, Permission::Valid) => Outcome::Redone,
            (Files::ResultDeleted | Files::ResultEdited, _) => Outcome::Failed,
        }
    }

    fn path<'a>(&self, run: &'a UnfinishedRun, field: &str) -> &'a Path {
        Path::new(run.results[&self.name][field].as_str().unwrap())
    }

    fn change_result(&self, path: &Path) {
        match self.files {
            Files::Intact | Files::InputReplaced => {}
            Files::ResultDeleted => fs::remove_file(path).unwrap(),
            Files::ResultEdited => {
                // The size stays the same, so only the contents show the edit.
                let mut contents = fs::read(path).unwrap();
                let middle = contents.len() / 2;
                contents[middle] ^= 1;
                fs::write(path, contents).unwrap();
            }
        }
    }
}

/// Returns the images with this change to their permissions, as arguments.
fn sealed_files(permission: Permission) -> String {
    let selected = cases().into_iter().filter(|case| case.permission == permission);
    let paths: Vec<String> = selected.map(|case| format!("@got/locked_{}.png", case.name)).collect();
    paths.join(" ")
}

/// Runs a command again, and checks the outcome of each case.
async fn repeat(
    fixture: &SharingFixture,
    command: &str,
    first: &UnfinishedRun,
    expected: fn(&Case) -> Outcome,
) -> UnfinishedRun {
    let second = run_unfinished(fixture, command).await;
    for case in cases() {
        assert_eq!(outcome(&case.name, first, &second), expected(&case), "{command}: {}", case.name);
    }
    second
}

fn outcome(name: &str, first: &UnfinishedRun, second: &UnfinishedRun) -> Outcome {
    assert!(second.is_resumed);
    let earlier: &Value = &first.results[name];
    let Some(later) = second.results.get(name) else { return Outcome::Failed };
    let is_same = ["image", "views_left", "commit"].into_iter().all(|field| earlier[field] == later[field]);
    if is_same { Outcome::Reused } else { Outcome::Redone }
}

fn assert_originals_are_saved(fixture: &SharingFixture, run: &UnfinishedRun) {
    for (name, result) in &run.results {
        let saved = fs::read(result["output"].as_str().unwrap()).unwrap();
        let is_withheld_edit = name.starts_with("InputReplaced") && !name.ends_with("Valid");
        assert_eq!(saved == fixture.read(&format!("trip/{name}.png")), !is_withheld_edit, "{result}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_batch_reuses_exactly_the_valid_results() {
    let fixture = start_with_photos(&["pair/a.png", "pair/b.png"]).await;
    fixture.run_ok("encrypt @photo.png --owner alice --to bob=9 -o @blocked.png").await;
    block_image(&fixture, "blocked.png", &["bob"]).await;
    check_changed_files_and_permissions(&fixture).await;
    check_ended_leases(&fixture).await;
    check_retired_key(&fixture).await;
}
