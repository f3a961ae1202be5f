//! `--assist`: sends a share of the load for another machine, the lead, and then delivers the records to it.
//!
//! The machines communicate by posting their states on a shared [`Board`]. If the lead runs a sweep (a series of runs),
//! this machine offers itself again for each run.
//!
//! The age of the lead's latest post shows whether it still runs. The lead is *late* after 3 seconds ([`LIVE_AGE`]) and
//! *lost* after 15 seconds. After a minute, the board forgets the post.
//!
//! Messages to the user call the lead "the first machine".

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use image_cloud_base::cli::{ShellSyntax, format_warning};
use image_cloud_base::time::{now, unix_millis};

use super::board::{Board, LIVE_AGE, check_release, tick};
use super::plan::{Plan, images_checksum};
use super::post::{AssistantState, LeadState, MachineId, Role};
use super::{print_status, transfer, without_hint};
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::format::printable;
use crate::record::manifest::RunManifest;
use crate::record::run_directory;
use crate::run::FinishedRun;
use crate::run::arguments::DemoArguments;
use crate::run::nodes_down::NodesDown;
use crate::run::setup::{PreparedLoadTest, SetupError, prepare_run};

/// How long to wait for the next run of a sweep.
const NEXT_RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// Assists in one run or sweep, and returns the exit code. `own_arguments` has this machine's options.
pub async fn assist(own_arguments: &DemoArguments, signals: &ShutdownSignalWatcher) -> Result<u8> {
    let team = own_arguments.team.as_ref();
    let board = match signals.run_until_interrupted(Board::connect(&own_arguments.resolve()?, team)).await {
        Ok(board) => board?,
        Err(signal) => return Ok(signal.exit_code()),
    };
    let team_flag = team.map(|team| format!(" --team {team}")).unwrap_or_default();
    print_status(&format!("waiting for the first machine to run `demo --attach --machines N{team_flag}`"));
    let mut sweep_id = None;
    loop {
        let outcome = match signals.run_until_interrupted(offer_until_accepted(&board, sweep_id.as_ref())).await {
            Ok(outcome) => outcome?,
            Err(_signal) => OfferOutcome::Interrupted,
        };
        let OfferOutcome::Accepted(Assignment { lead, plan, share_index }) = outcome else {
            // If only the lead was interrupted, this machine has received no signal, and exits as if after Ctrl-C.
            let signal = signals.received().unwrap_or(ShutdownSignal::Interrupted);
            return Ok(signal.exit_code());
        };

        let assistant = Assistant { board: board.clone(), lead };
        let result = match plan.arguments_for(own_arguments, share_index) {
            Ok(arguments) => assistant.run(arguments, signals).await,
            Err(error) => Err(error.into()),
        };
        match result {
            Ok(RunEnd::Completed) => {}
            Ok(RunEnd::Interrupted(signal)) => {
                assistant.post_failure("it was interrupted".to_owned()).await;
                return Ok(signal.exit_code());
            }
            Err(error) => {
                assistant.post_failure(format!("{error:#}")).await;
                return Err(error);
            }
        }
        if !plan.more_runs {
            return Ok(0);
        }
        sweep_id = plan.sweep_id;
    }
}

enum RunEnd {
    Completed,
    /// Either this machine or the lead was interrupted.
    Interrupted(ShutdownSignal),
}

/// This machine's place in the run of a lead that has accepted it.
struct Assignment {
    lead: MachineId,
    plan: Plan,
    /// The index of this machine's share. The lead has index 0.
    share_index: u32,
}

enum OfferOutcome {
    Accepted(Assignment),
    /// Either this machine or the lead's sweep was interrupted.
    Interrupted,
}

/// Offers this machine until a lead accepts it. With a `sweep_id`, only a run of that sweep qualifies.
async fn offer_until_accepted(board: &Board, sweep_id: Option<&String>) -> Result<OfferOutcome> {
    let mut offered_to = None;
    let mut sweep_last_seen = now();
    loop {
        board.check_contact()?;
        if let Some(sweep_id) = sweep_id {
            match sweep_status(board, sweep_id)? {
                SweepStatus::Interrupted => return Ok(OfferOutcome::Interrupted),
                SweepStatus::Running => sweep_last_seen = now(),
                SweepStatus::Unknown => {}
            }
        }

        let open_leads = match scan_leads(board, offered_to, sweep_id)? {
            LeadScan::Accepted { lead_name, assignment } => {
                let machine_number = assignment.share_index + 1;
                print_status(&format!(
                    "assisting {lead_name} as machine {machine_number} of {}",
                    assignment.plan.machines
                ));
                return Ok(OfferOutcome::Accepted(assignment));
            }
            LeadScan::NotAccepted { open_leads } => open_leads,
        };
        offered_to = choose_lead(board, offered_to, &open_leads);
        board.state.lock().role = match offered_to {
            Some(lead) => Role::Assistant { lead, state: AssistantState::Offered },
            None => Role::Waiting,
        };
        if sweep_id.is_some() && now().since(sweep_last_seen) > NEXT_RUN_TIMEOUT {
            let message = "the sweep's next run did not start within 2 minutes; hint: check the first machine";
            return Err(SetupError::Unavailable(message.to_owned()).into());
        }
        tick().await;
    }
}

enum LeadScan {
    Accepted {
        lead_name: String,
        assignment: Assignment,
    },
    /// `open_leads` are the leads to which this machine can offer itself.
    NotAccepted {
        open_leads: Vec<MachineId>,
    },
}

/// Reads the leads' posts to see whether the lead `offered_to` has accepted this machine by listing it as an assistant.
fn scan_leads(board: &Board, offered_to: Option<MachineId>, sweep_id: Option<&String>) -> Result<LeadScan> {
    let leads = board.live_posts().into_iter().map(|received| received.post).filter(|post| post.is_lead);
    let mut open_leads = Vec::new();
    for post in leads {
        check_release(&post)?;
        let Role::Lead(LeadState { plan, assistants, .. }) = post.role else { continue };
        if let Some(position) = assistants.iter().position(|id| *id == board.id) {
            if offered_to != Some(post.id) {
                // This lead accepted an earlier offer, e.g. for the sweep's previous run.
                continue;
            }
            // The assistants' shares come after the lead's.
            let assignment = Assignment { lead: post.id, plan, share_index: position as u32 + 1 };
            return Ok(LeadScan::Accepted { lead_name: post.name, assignment });
        }

        let matches_sweep = sweep_id.is_none() || plan.sweep_id.as_ref() == sweep_id;
        let machines_including_lead = assistants.len() + 1;
        let needs_machines = machines_including_lead < plan.machines as usize;
        if matches_sweep && needs_machines {
            open_leads.push(post.id);
        }
    }
    Ok(LeadScan::NotAccepted { open_leads })
}

enum SweepStatus {
    Running,
    Interrupted,
    /// No run of the sweep has posted recently.
    Unknown,
}

/// Reads a sweep's status from the posts of its runs. Fails if one of them ended with an error.
fn sweep_status(board: &Board, sweep_id: &str) -> Result<SweepStatus> {
    let mut status = SweepStatus::Unknown;
    for received in board.state.lock().others.values() {
        let Role::Lead(lead) = &received.post.role else { continue };
        if lead.plan.sweep_id.as_deref() != Some(sweep_id) {
            continue;
        }
        if lead.is_interrupted {
            return Ok(SweepStatus::Interrupted);
        }
        if let Some(Err(error)) = &lead.outcome {
            let message = format!("the first machine ended the sweep: {}", without_hint(error));
            return Err(SetupError::Unavailable(message).into());
        }
        if received.age() < LIVE_AGE {
            status = SweepStatus::Running;
        }
    }
    Ok(status)
}

/// Chooses the lead to offer this machine to. `open_leads` are those that still need machines.
fn choose_lead(board: &Board, offered_to: Option<MachineId>, open_leads: &[MachineId]) -> Option<MachineId> {
    // A late lead is missing from `open_leads`, but may already have accepted the offer. The offer therefore stands
    // until that lead is lost. (`find` returns `None` for a lost lead.)
    let is_late = |lead| board.find(lead).is_some_and(|received| received.age() >= LIVE_AGE);
    match offered_to {
        Some(lead) if open_leads.contains(&lead) || is_late(lead) => Some(lead),
        _ => open_leads.first().copied(),
    }
}

/// This machine during one run.
#[derive(Clone)]
struct Assistant {
    board: Arc<Board>,
    lead: MachineId,
}

impl Assistant {
    fn post(&self, state: AssistantState) {
        self.board.state.lock().role = Role::Assistant { lead: self.lead, state };
    }

    async fn post_failure(&self, cause: String) {
        self.post(AssistantState::Failed(cause));
        // If the flush fails, the lead still notices that this machine has stopped posting.
        let _ = self.board.flush().await;
    }

    /// Returns the lead's state, unless the lead is lost.
    fn lead_state(&self) -> Option<LeadState> {
        let post = self.board.find(self.lead)?.post;
        if let Role::Lead(state) = post.role { Some(state) } else { None }
    }

    /// Runs this machine's share, and delivers the records to the lead.
    async fn run(&self, mut arguments: DemoArguments, signals: &ShutdownSignalWatcher) -> Result<RunEnd> {
        // Each run gets its own directory inside `--out`.
        if let Some(out) = &mut arguments.out {
            out.push(run_directory::run_id(unix_millis(), std::process::id()));
        }
        // The run stops on a signal to this machine, or when the lead stops.
        let stop = signals.also_interrupted_by(self.clone().wait_until_lead_stops());
        let (mut prepared, manifest, nodes_down) =
            match stop.run_until_interrupted(self.prepare_and_wait_for_start(&arguments)).await {
                Ok(started) => started?,
                Err(signal) => {
                    self.check_stop_was_interrupt(signals)?;
                    return Ok(RunEnd::Interrupted(signal));
                }
            };
        // Remember where the lead collects the records. If the lead is lost later, the error's hint needs that path.
        let lead_directory = printable(&self.lead_state().unwrap_or_default().parts);
        let finished = FinishedRun::send_and_record(manifest, &mut prepared, &stop, nodes_down).await?;
        prepared.progress.end();
        // The records can be delivered only if they were written to disk.
        finished.write_result?;

        self.post(AssistantState::Finished);
        // The load may have delayed the lead's posts, so restart the timeout after which the lead counts as lost.
        self.board.restart_loss_timeout();
        let delivery =
            signals.run_until_interrupted(transfer::deliver(&self.board, self.lead, &prepared.directory)).await;
        self.board.state.lock().is_transferring = false;
        let directory = prepared.directory.display().to_string();
        let undelivered = |cause: &str| describe_undelivered(cause, &directory, &lead_directory);
        match delivery {
            Ok(transfer_result) => {
                if let Err(error) = transfer_result {
                    bail!(undelivered(&format!("{error:#}")));
                }
                print_status(&format!("the first machine has the records; a copy is in {directory}"));
            }
            Err(_signal) => prepared.progress.println(&format_warning(undelivered("interrupted"))),
        }

        let is_lead_interrupted = self.lead_state().is_some_and(|lead| lead.is_interrupted);
        match signals.received() {
            Some(signal) => Ok(RunEnd::Interrupted(signal)),
            None if is_lead_interrupted => Ok(RunEnd::Interrupted(ShutdownSignal::Interrupted)),
            None => Ok(RunEnd::Completed),
        }
    }

    /// Prepares the run, tells the lead that this machine is ready, and returns at the start time that the lead
    /// announces.
    async fn prepare_and_wait_for_start(
        &self,
        arguments: &DemoArguments,
    ) -> Result<(PreparedLoadTest, RunManifest, NodesDown)> {
        let (prepared, manifest) = prepare_run(arguments.resolve()?).await?;
        // Only the lead fails nodes. On an assistant, this call just refreshes the nodes' states.
        let nodes_down = NodesDown::begin(&prepared).await?;
        self.post(AssistantState::Ready { images_checksum: images_checksum(&prepared.images) });
        while !self.is_time_to_start() {
            self.board.check_contact()?;
            tick().await;
        }
        Ok((prepared, manifest, nodes_down))
    }

    fn is_time_to_start(&self) -> bool {
        let Some(lead) = self.board.find(self.lead) else { return false };
        lead.load_starts_at.is_some_and(|start| now() >= start)
    }

    /// Completes when the lead is interrupted, has ended, or has been silent for a minute. A shorter silence may be an
    /// outage that the run is meant to measure.
    async fn wait_until_lead_stops(self) {
        while self.is_lead_running() {
            tick().await;
        }
    }

    fn is_lead_running(&self) -> bool {
        let state = self.board.state.lock();
        // A lost lead counts as running until the board forgets its post, so this cannot use `lead_state`.
        let Some(received) = state.others.get(&self.lead) else { return false };
        let Role::Lead(lead) = &received.post.role else { return false };
        !lead.is_interrupted && lead.outcome.is_none()
    }

    /// Handles a stop before the load has started. An interrupt on either machine is `Ok`; any other cause is an error.
    fn check_stop_was_interrupt(&self, signals: &ShutdownSignalWatcher) -> Result<()> {
        let lead = self.lead_state();
        if signals.received().is_some() {
            return Ok(());
        }
        let cause = match lead {
            Some(LeadState { outcome: Some(Err(error)), .. }) => printable(&error),
            Some(_) => {
                print_status("the first machine was interrupted");
                return Ok(());
            }
            None => "it stopped responding; hint: start both machines again".to_owned(),
        };
        Err(SetupError::Unavailable(format!("the first machine did not start the run: {cause}")).into())
    }
}

/// Explains how to merge the records in `directory` manually with those that the lead has in `lead_directory`.
fn describe_undelivered(cause: &str, directory: &str, lead_directory: &str) -> String {
    format!(
        "the records were not delivered: {}; hint: if the first machine writes a report, copy {directory} there, \
         and run `demo merge {}/* {}`",
        without_hint(cause),
        ShellSyntax::NATIVE.quote(lead_directory),
        ShellSyntax::NATIVE.quote(directory)
    )
}

#[cfg(test)]
mod board_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undelivered_records_get_a_merge_command_instead_of_the_causes_hint() {
        let text = describe_undelivered("disk full; hint: free some space", "mine", "theirs");
        assert!(text.contains("delivered: disk full; hint: if the first"), "{text}");
        assert!(text.ends_with("copy mine there, and run `demo merge theirs/* mine`"), "{text}");
    }
}
