//! Finishes what an interruption has left undone, and repeats what a restore from a backup has undone.

use super::{Difference, Planner};
use crate::allowance::Allowance;
use crate::photos::record::Holding;
use crate::photos::step::{Step, Views};

impl Planner<'_> {
    pub(super) fn repair(&mut self) {
        for holding in self.observed_holdings() {
            let steps = self.repair_holding(holding);
            if !steps.is_empty() {
                self.plan.repairs.push(steps);
            }
        }
    }

    fn repair_holding(&mut self, holding: Holding) -> Vec<Step> {
        let (image, holder) = holding;
        let world = self.world;
        let permission = world.permission(holding);
        let unfinished = self.record.unfinished_moves.get(&holding).map(|movement| movement.from);
        if permission.actual.is_none() && unfinished.is_none() {
            return Vec::new();
        }
        let mut bars = self.bars(&self.scopes(holder), &world.catalog.contents(image));
        bars.retain(|bar| !bar.is_inferred);
        let (started, future): (Vec<_>, Vec<_>) = bars.into_iter().partition(|bar| bar.has_started(world.now));

        let mut steps = Vec::new();
        let is_open = permission.is_active() && world.can_open(image);
        let lost_change = permission.intended().filter(|_| permission.is_behind());
        if lost_change == Some(Allowance::Revoked) || (is_open && started.iter().any(|bar| bar.is_listed)) {
            self.plan.differ(Difference::Excess, holding);
            steps.push(Step::Close(holding));
        } else if let Some(Allowance::Views(views)) = lost_change
            && (started.is_empty() || views < permission.left())
        {
            if views != permission.left() {
                self.plan
                    .differ(if views < permission.left() { Difference::Excess } else { Difference::Missing }, holding);
            }
            // This is sent even if the views are right, because it renews the note.
            steps.push(Step::SetViews(holding, Views::Exactly(views)));
        }
        let until = future.iter().filter_map(|bar| bar.from).min();
        steps.extend(until.map(|until| Step::ExpireBy(image, until)));
        if let Some(from) = unfinished {
            self.plan.differ(Difference::Missing, holding);
            self.plan.stale_offers.insert((from, holder));
            steps.push(Step::Close((from, holder)));
            if started.is_empty() && !world.has_lapsed(image) {
                steps.push(Step::FinishMove(holding));
            }
        }
        let may_give = steps.iter().any(|step| matches!(step, Step::SetViews(..) | Step::FinishMove(_)));
        if may_give {
            steps.push(Step::Yield { holding, known_blocks: self.plan.known_blocks });
        }
        steps
    }
}
