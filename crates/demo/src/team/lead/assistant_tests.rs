//! What the lead does about assistants that are not ready, or are lost.

use super::*;
use crate::run::test_fixtures::silent_url;
use crate::test_fixtures::{manifest, parse_arguments};

#[tokio::test]
async fn every_assistant_must_be_ready_with_the_same_images() {
    let assistants = [2, 3].map(|id| Assistant { id, label: format!("{id}-pc") }).into();
    let lead = Lead { board: Board::unconnected(&silent_url()), directory: PathBuf::new(), assistants };
    let ready = |checksum: &str| AssistantState::Ready { images_checksum: checksum.to_owned() };
    let check = |second, third| {
        lead.board.set_post(2, 0, Role::Assistant { lead: 1, state: second });
        lead.board.set_post(3, 0, Role::Assistant { lead: 1, state: third });
        lead.are_all_ready("a").map_err(|error| error.to_string())
    };
    assert_eq!(check(ready("a"), ready("a")), Ok(true));
    assert_eq!(check(AssistantState::Offered, ready("a")), Ok(false));
    assert!(check(ready("a"), ready("b")).unwrap_err().starts_with("machine 3-pc has different images"));
    let failed = AssistantState::Failed("disk full".to_owned());
    assert_eq!(check(failed, ready("a")).unwrap_err(), "machine 2-pc cannot join the run: disk full");
}

#[test]
fn lost_machine_makes_the_run_partial_and_voids_the_requested_rate() {
    let complete = |lost: &[LostMachine<'_>]| {
        let mut merged = manifest();
        complete_manifest(&mut merged, &manifest(), &parse_arguments(&["-r", "5", "--threshold", "p99<1s"]), lost);
        merged
    };
    let whole = complete(&[]);
    assert_eq!((whole.run.rate, whole.run.partial), (Some(5.0), false));
    assert_eq!(whole.thresholds, ["p99<1s"]);
    let partial = complete(&[LostMachine { label: "2-pc", cause: "killed".to_owned() }]);
    assert_eq!((partial.run.rate, partial.run.partial), (None, true));
    assert_eq!(partial.generator_limits, [GeneratorLimitHit::machine_lost("2-pc", "killed")]);
}
