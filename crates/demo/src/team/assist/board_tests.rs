//! What an assistant concludes from the leads' posts, and what it posts itself.

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::*;
use crate::run::test_fixtures::silent_url;

/// Returns the lead of a sweep with three machines.
fn lead_of(sweep_id: &str) -> LeadState {
    let mut lead = LeadState::default();
    lead.plan.machines = 3;
    lead.plan.sweep_id = Some(sweep_id.to_owned());
    lead
}

fn failed_lead_of(sweep_id: &str) -> LeadState {
    LeadState { outcome: Some(Err("disk full; hint: free some space".to_owned())), ..lead_of(sweep_id) }
}

#[tokio::test]
async fn status_of_a_sweep_comes_only_from_its_own_runs() {
    let board = Board::unconnected(&silent_url());
    board.set_post(2, 9, Role::Lead(failed_lead_of("failed")));
    board.set_post(3, 9, Role::Lead(LeadState { is_interrupted: true, ..lead_of("interrupted") }));
    board.set_post(4, 2, Role::Lead(lead_of("running")));
    board.set_post(5, 9, Role::Lead(lead_of("running")));
    board.set_post(6, 3, Role::Lead(lead_of("late")));
    assert!(matches!(sweep_status(&board, "interrupted"), Ok(SweepStatus::Interrupted)));
    assert!(matches!(sweep_status(&board, "running"), Ok(SweepStatus::Running)));
    assert!(matches!(sweep_status(&board, "late"), Ok(SweepStatus::Unknown)));
    let Err(error) = sweep_status(&board, "failed") else { panic!("the sweep should have failed") };
    assert_eq!(error.to_string(), "the first machine ended the sweep: disk full");
}

#[tokio::test]
async fn assistant_finds_the_open_leads_of_its_sweep_and_its_own_share() {
    let board = Board::unconnected(&silent_url());
    for (id, sweep_id, assistants) in [(2, "a", vec![8, 9]), (3, "b", vec![]), (4, "a", vec![8]), (5, "a", vec![8, 1])]
    {
        board.set_post(id, 0, Role::Lead(LeadState { assistants, ..lead_of(sweep_id) }));
    }
    let sweep_id = "a".to_owned();
    let scan = |offered_to| scan_leads(&board, offered_to, Some(&sweep_id)).unwrap();
    assert!(matches!(scan(None), LeadScan::NotAccepted { open_leads } if open_leads == [4]));
    assert!(matches!(scan(Some(5)), LeadScan::Accepted { assignment: Assignment { lead: 5, share_index: 2, .. }, .. }));
}

#[tokio::test]
async fn offer_stands_while_its_lead_is_late() {
    let board = Board::unconnected(&silent_url());
    for (age_s, chosen) in [(2, 7), (3, 2), (14, 2), (15, 7)] {
        board.set_post(2, age_s, Role::Lead(lead_of("a")));
        assert_eq!(choose_lead(&board, Some(2), &[7, 8]), Some(chosen), "{age_s} s");
    }
}

#[tokio::test]
async fn stop_before_the_load_is_an_error_unless_a_machine_was_interrupted() {
    let assistant = Assistant { board: Board::unconnected(&silent_url()), lead: 2 };
    let check = |signal| assistant.check_stop_was_interrupt(&ShutdownSignalWatcher::with_received(signal));
    assert!(check(None).unwrap_err().to_string().contains("the run: it stopped responding"));
    assistant.board.set_post(2, 0, Role::Lead(failed_lead_of("a")));
    assert!(!assistant.is_lead_running());
    assert!(check(None).unwrap_err().to_string().contains("the run: disk full"));
    check(Some(ShutdownSignal::Terminated)).unwrap();
    assistant.board.set_post(2, 0, Role::Lead(LeadState { is_interrupted: true, ..lead_of("a") }));
    assert!(!assistant.is_lead_running());
    check(None).unwrap();
}

#[tokio::test]
async fn failure_is_sent_to_a_node_before_the_assistant_exits() {
    let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let board = Board::unconnected(&format!("http://{}", node.local_addr().unwrap()));
    let assistant = Assistant { board, lead: 2 };
    let receive_failure = async {
        let (mut connection, _) = node.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"disk full") {
            request.push(connection.read_u8().await.unwrap());
        }
    };
    tokio::select! {
        () = receive_failure => {}
        () = assistant.post_failure("disk full".to_owned()) => panic!("the node did not receive the failure"),
    }
    let state = assistant.board.state.lock();
    assert!(matches!(state.role, Role::Assistant { lead: 2, state: AssistantState::Failed(_) }));
}
