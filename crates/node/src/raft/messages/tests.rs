//! Tests of the conversions between openraft's types and the wire format.

use super::*;
use crate::raft::types::{Payload, Tokio};

type Config = TypeConfig<Tokio>;

fn vote(term: u64) -> Vote {
    Vote::new_committed(term, MemberId::from(1))
}

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

#[test]
fn transfer_request_keeps_its_target_and_log_position() {
    let request = TransferLeaderRequest::<Config>::new(vote(3), MemberId::from(2), Some(log_id(7)));
    let sent = LeaderTransferRequest::from(request.clone());
    assert_eq!(TransferLeaderRequest::<Config>::from(sent), request);
}

#[test]
fn transfer_rejection_keeps_expected_and_actual_apart() {
    let errors: [TransferLeaderError<Config>; 2] = [
        TransferLeaderError::VoteChanged { expected: vote(3), actual: vote(4) },
        TransferLeaderError::LogNotFlushed { expected: Some(log_id(7)), actual: Some(log_id(5)) },
    ];
    for error in errors {
        let sent = LeaderTransferRejection::from(error.clone());
        assert_eq!(TransferLeaderError::<Config>::from(sent), error);
    }
}

#[test]
fn vote_response_keeps_the_voters_log_position() {
    let response = VoteResponse::<Config> { vote: vote(3), vote_granted: false, last_log_id: Some(log_id(7)) };
    let sent = RequestVoteResponse::from(response.clone());
    assert_eq!(VoteResponse::<Config>::from(sent), response);
}

#[test]
fn partial_append_is_valid_only_within_the_request() {
    let entries = (5..=7).map(|index| Entry { log_id: log_id(index), payload: Payload::Blank }).collect();
    let request = AppendRequest { vote: vote(1), previous: Some(log_id(4)), entries, committed: Some(log_id(2)) };
    let range = AppendRange::of(&request);
    let up_to = |index| AppendResponse::UpTo(Some(log_id(index)));
    assert_eq!(range.to_response::<Tokio>(Ok(Some(log_id(7)))), AppendResponse::All);
    assert_eq!(range.to_response::<Tokio>(Ok(Some(log_id(6)))), up_to(6));
    for index in 4..=7 {
        assert_eq!(range.to_result::<Tokio>(up_to(index)).unwrap().unwrap(), Some(log_id(index)));
    }
    for index in [3, 8] {
        assert!(range.to_result::<Tokio>(up_to(index)).is_none(), "{index}");
    }
}
