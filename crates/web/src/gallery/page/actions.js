// @ts-check
// Runs an action that changes access: shows its progress, and then one summary.
import { getProgress } from './api.js';
import { element } from './common.js';
import { actionButton, notify, reportElements } from './controls.js';
import { inbox, owned } from './store.js';

/** @typedef {import('./text.js').BatchReport} BatchReport */

const PROGRESS_INTERVAL_MS = 400;

/** @type {(() => void)[]} */
const listeners = [];

/** @param {() => void} listener Called when the server has carried out an action. */
export const afterAction = (listener) => listeners.push(listener);

/**
 * Returns the photos that can be shared from this computer, and reports the others.
 * @param {import('./api.js').PhotoRef[]} photos
 * @param {BatchReport} report
 */
export function keepShareable(photos, report) {
  for (const photo of photos.filter(({ isShareable }) => !isShareable)) {
    report.addFailure(photo.name, 'the latest version has no encrypted file on this computer; hint: add that photo again');
  }
  return photos.filter(({ isShareable }) => isShareable);
}

export const refreshOwned = () => Promise.all([owned.refresh(), inbox.refresh()]);

/**
 * @template Result
 * @param {string} label What is being done, e.g. "Sharing 3 photos".
 * @param {(task: number) => Promise<Result>} request
 */
export async function withProgress(label, request) {
  const task = Math.floor(Math.random() * Number.MAX_SAFE_INTEGER);
  const bar = element('progress', { class: 'running', 'aria-label': label });
  const note = element('p', { class: 'soft' });
  const update = async () => {
    const { done, total, isWaiting } = await getProgress(task);
    if (total > 1) Object.assign(bar, { max: total, value: done });
    note.textContent = isWaiting ? 'Waiting for another share of yours to finish.' : '';
  };
  notify(`${label}…`, 'busy', [bar, note]);
  // A failure shows in the action's own response.
  const timer = setInterval(() => update().catch(() => {}), PROGRESS_INTERVAL_MS);
  try {
    const result = await request(task);
    for (const listener of listeners) listener();
    return result;
  } catch (error) {
    // The action may have done a part of its work.
    refreshOwned();
    throw error;
  } finally {
    clearInterval(timer);
    bar.closest('.status')?.replaceChildren();
  }
}

/**
 * @param {string} summary Empty if nothing was done.
 * @param {BatchReport} report
 * @param {{ label: string, repeat: () => unknown }} [restore] Repeats the action with the photos that were withheld.
 */
export function showSummary(summary, report, restore) {
  const button = restore && report.canRestore ? [actionButton(restore.label, restore.repeat)] : [];
  notify(report.isStopped ? '' : summary, report.tone, [...reportElements(report), ...button]);
}
