//! `--assist`: sends a share of the load for each run of one lead, and delivers the records.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use image_cloud_base::cli::{ShellSyntax, format_warning};
use image_cloud_base::time::{now, unix_millis};

use super::board::{Board, LIVE_AGE, check_release, tick};
use super::plan::{Plan, images_checksum};
use super::post::{AssistantState, LeadState, MachineId, Role};
use super::{say, transfer, without_hint};
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::format::printable;
use crate::record::run_directory;
use crate::run::FinishedRun;
use crate::run::nodes_down::NodesDown;
use crate::run::setup::{PreparedLoadTest, SetupError, prepare_run};
use crate::run::spec::RunSpec;

/// How long to wait for the next run of a sweep.
const NEXT_RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// Assists in one run or sweep, and returns the exit code. `own` has this machine's options.
pub async fn assist(own: &RunSpec, signals: &ShutdownSignalWatcher) -> Result<u8> {
    let team = own.arguments.conditions.team.team.as_ref();
    let board = match signals.run_until_interrupted(Board::connect(&own.resolve()?, team)).await {
        Ok(board) => board?,
        Err(signal) => return Ok(signal.exit_code()),
    };
    let team = team.map(|team| format!(" --team {team}")).unwrap_or_default();
    say(&format!("waiting for the first machine to run `demo --attach --machines N{team}`"));
    let mut sweep_id = None;
    loop {
        let found = signals.run_until_interrupted(find_lead(&board, sweep_id.as_ref())).await;
        let Some((lead, plan, index)) = found.unwrap_or(Ok(None))? else {
            return Ok(signals.received().unwrap_or(ShutdownSignal::Interrupted).exit_code());
        };
        let assistant = Assistant { board: board.clone(), lead };
        let result = async { assistant.run(plan.share(own, index)?, signals).await }.await;
        let failure = match &result {
            Ok(None) => None,
            Ok(Some(_)) => Some("it was interrupted".to_owned()),
            Err(error) => Some(format!("{error:#}")),
        };
        if let Some(failure) = failure {
            assistant.post(AssistantState::Failed(failure));
            // Otherwise, the lead notices the silence.
            let _ = board.flush().await;
        }
        if let Some(signal) = result? {
            return Ok(signal.exit_code());
        }
        if !plan.more_runs {
            return Ok(0);
        }
        sweep_id = plan.sweep_id;
    }
}

/// Offers this machine until a lead accepts it. Returns the lead, its plan and this machine's position, or `None` if the
/// sweep was interrupted.
async fn find_lead(board: &Board, sweep_id: Option<&String>) -> Result<Option<(MachineId, Plan, u32)>> {
    let (mut offered_to, mut last_seen) = (None, now());
    loop {
        board.check_contact()?;
        for heard in board.state.lock().others.values() {
            match &heard.post.role {
                Role::Lead(run) if sweep_id.is_none() || run.plan.sweep_id.as_ref() != sweep_id => {}
                Role::Lead(LeadState { is_interrupted: true, .. }) => return Ok(None),
                Role::Lead(LeadState { outcome: Some(Err(error)), .. }) => {
                    let message = format!("the first machine ended the sweep: {}", without_hint(error));
                    return Err(SetupError::Unavailable(message).into());
                }
                Role::Lead(_) if heard.age() < LIVE_AGE => last_seen = now(),
                _ => {}
            }
        }
        let leads = board.live().into_iter().map(|heard| heard.post).filter(|post| post.is_lead);
        let mut open = Vec::new();
        for post in leads {
            check_release(&post)?;
            let Role::Lead(LeadState { plan, assistants, .. }) = post.role else { continue };
            let position = assistants.iter().position(|id| *id == board.id);
            if let Some(position) = position.filter(|_| offered_to == Some(post.id)) {
                say(&format!("assisting {} as machine {} of {}", post.name, position + 2, plan.machines));
                return Ok(Some((post.id, plan, position as u32 + 1)));
            }
            let is_wanted = sweep_id.is_none_or(|id| plan.sweep_id.as_ref() == Some(id));
            if is_wanted && position.is_none() && assistants.len() + 1 < plan.machines as usize {
                open.push(post.id);
            }
        }
        // Keep an offer while its lead is only slow, because the lead may have accepted it.
        let is_slow = |id: &MachineId| board.find(*id).is_some_and(|heard| heard.age() >= LIVE_AGE);
        offered_to = offered_to.filter(|id| open.contains(id) || is_slow(id)).or(open.first().copied());
        let offer = offered_to.map(|lead| Role::Assistant { lead, state: AssistantState::Offered });
        board.state.lock().role = offer.unwrap_or_default();
        if sweep_id.is_some() && now().since(last_seen) > NEXT_RUN_TIMEOUT {
            let message = "the sweep's next run did not start within 2 minutes; hint: check the first machine";
            return Err(SetupError::Unavailable(message.to_owned()).into());
        }
        tick().await;
    }
}

#[derive(Clone)]
struct Assistant {
    board: Arc<Board>,
    lead: MachineId,
}

impl Assistant {
    fn post(&self, state: AssistantState) {
        self.board.state.lock().role = Role::Assistant { lead: self.lead, state };
    }

    /// Returns the lead's state, unless the lead is lost.
    fn lead_state(&self) -> Option<LeadState> {
        if let Role::Lead(state) = self.board.find(self.lead)?.post.role { Some(state) } else { None }
    }

    /// Runs this machine's share. Returns the signal that interrupted this machine or the lead, if any.
    async fn run(&self, mut spec: RunSpec, signals: &ShutdownSignalWatcher) -> Result<Option<ShutdownSignal>> {
        let out = &mut spec.arguments.out;
        *out = out.as_ref().map(|out| out.join(run_directory::run_id(unix_millis(), std::process::id())));
        let stop = signals.or(self.clone().wait_for_stop());
        let (mut prepared, down) = match stop.run_until_interrupted(self.wait_for_start(&spec)).await {
            Ok(started) => started?,
            Err(signal) => return self.explain_stop(signals).map(|()| Some(signal)),
        };
        let parts = printable(&self.lead_state().unwrap_or_default().parts);
        let finished = FinishedRun::record(&spec, &mut prepared, &stop, down).await?;
        prepared.progress.end();
        finished.written?;
        self.post(AssistantState::Finished);
        self.board.renew_patience();
        let directory = &prepared.directory;
        let delivery = signals.run_until_interrupted(transfer::deliver(&self.board, self.lead, directory)).await;
        self.board.state.lock().is_transferring = false;
        let directory = directory.display().to_string();
        let undelivered = |cause: &str| {
            format!(
                "the records were not delivered: {}; hint: if the first machine writes a report, copy {directory} there, \
                 and run `demo merge {}/* {}`",
                without_hint(cause),
                ShellSyntax::NATIVE.quote(&parts),
                ShellSyntax::NATIVE.quote(&directory)
            )
        };
        match delivery {
            Ok(Ok(())) => say(&format!("the first machine has the records; a copy is in {directory}")),
            Ok(Err(error)) => bail!(undelivered(&format!("{error:#}"))),
            Err(_) => prepared.progress.println(&format_warning(undelivered("interrupted"))),
        }
        let by_lead = self.lead_state().is_some_and(|lead| lead.is_interrupted).then_some(ShutdownSignal::Interrupted);
        Ok(signals.received().or(by_lead))
    }

    async fn wait_for_start(&self, spec: &RunSpec) -> Result<(PreparedLoadTest, NodesDown)> {
        let prepared = prepare_run(spec, spec.resolve()?).await?;
        let down = NodesDown::begin(&prepared).await?;
        self.post(AssistantState::Ready { images_checksum: images_checksum(&prepared.pictures) });
        while self.board.find(self.lead).and_then(|heard| heard.start).is_none_or(|start| now() < start) {
            self.board.check_contact()?;
            tick().await;
        }
        Ok((prepared, down))
    }

    /// Completes when the lead is interrupted, has ended, or has been silent for a minute. A shorter silence may be an
    /// outage that the run is meant to measure.
    async fn wait_for_stop(self) {
        let is_running =
            |role: &Role| matches!(role, Role::Lead(lead) if !lead.is_interrupted && lead.outcome.is_none());
        while self.board.state.lock().others.get(&self.lead).is_some_and(|heard| is_running(&heard.post.role)) {
            tick().await;
        }
    }

    /// Returns the reason for a stop before the load, unless it was an interrupt.
    fn explain_stop(&self, signals: &ShutdownSignalWatcher) -> Result<()> {
        let cause = match self.lead_state() {
            _ if signals.received().is_some() => return Ok(()),
            Some(LeadState { outcome: Some(Err(error)), .. }) => printable(&error),
            Some(_) => {
                say("the first machine was interrupted");
                return Ok(());
            }
            None => "it stopped responding; hint: start both machines again".to_owned(),
        };
        Err(SetupError::Unavailable(format!("the first machine did not start the run: {cause}")).into())
    }
}
