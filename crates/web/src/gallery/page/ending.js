// @ts-check
// Ends access. Each action asks first, and names everything that it closes.
import { refreshOwned, showSummary, withProgress } from './actions.js';
import { getRelatedCopies, revoke, withdrawLink } from './api.js';
import { element } from './common.js';
import { checkbox, paragraph } from './controls.js';
import { confirmFirst } from './dialog.js';
import { holderOf, isActive, owned } from './store.js';
import { BatchReport, joinNames, namePhotos, plural } from './text.js';

/** @typedef {import('./api.js').Holder} Holder */
/** @typedef {import('./api.js').OwnedPhoto} OwnedPhoto */
/** @typedef {import('./dialog.js').FormDialog} FormDialog */

const allPhotos = () => owned.value?.photos ?? [];

/** @param {Holder} holder Returns the user and the links with the holder's name. A revocation covers them all. */
export const namesakes = (holder) => Object.values(owned.value?.holders ?? {}).filter((other) => other.person === holder.person);

/** @type {(photos: OwnedPhoto[], holder: Holder) => OwnedPhoto[]} */
const heldByName = (photos, holder) =>
  photos.filter((photo) => photo.access.some((access) => isActive(access) && holderOf(access).person === holder.person));

/** @param {Holder} holder */
function describeNamesakes(holder) {
  const all = namesakes(holder);
  const linkCount = all.filter((other) => other.link).length;
  if (all.length < 2) return [];
  return [`This covers ${all.length > linkCount ? `the user ${holder.name} and ` : ''}${plural(linkCount, 'link')} for ${holder.name}.`];
}

const savedPhotosNote = () => element('p', { class: 'soft' }, 'A photo that someone has already opened and saved stays with them.');

/**
 * Runs a confirmed action, and shows its summary.
 * @param {FormDialog} dialog
 * @param {string} summary
 * @param {((task: number) => Promise<import('./api.js').Report>)[]} requests
 */
export async function endAccess(dialog, summary, ...requests) {
  const report = new BatchReport('changed');
  for (const request of requests) report.add(await withProgress('Ending access', request));
  await refreshOwned();
  dialog.close();
  showSummary(summary, report);
}

/**
 * @param {OwnedPhoto[]} photos
 * @param {Holder[]} holders One for each name. The owner chooses among several.
 * @param {() => Promise<unknown>} [afterwards]
 */
export async function confirmRevoke(photos, holders, afterwards) {
  const relatedCopies = new Set(await getRelatedCopies(photos));
  const related = allPhotos().filter((photo) => photo.copies.some((copy) => relatedCopies.has(copy)));
  const boxes = holders.map(() => element('input', { type: 'checkbox', checked: holders.length === 1 }));
  const chosen = () => holders.filter((_, index) => boxes[index].checked);
  const consequences = element('div', { class: 'lines', 'aria-live': 'polite' });
  /** @param {Holder} holder */
  const describe = (holder) => {
    const [held, alsoClosed] = [photos, related].map((some) => heldByName(some, holder));
    const also = `This also closes ${joinNames(alsoClosed.map((photo) => photo.name))}, which may be the same photo.`;
    return [`${holder.name} will no longer be able to open ${namePhotos(held.length ? held : photos)}.`,
      ...describeNamesakes(holder), ...(alsoClosed.length ? [also] : [])];
  };
  const update = () => {
    consequences.replaceChildren(...chosen().flatMap(describe).map(paragraph));
    boxes[0].setCustomValidity(chosen().length ? '' : 'Choose at least one name.');
  };
  for (const box of boxes) box.addEventListener('change', update);
  update();

  const choices = holders.map((holder, index) => checkbox(boxes[index], `${holder.name} (${plural(heldByName(photos, holder).length, 'photo')})`));
  const content = [
    holders.length > 1 ? element('fieldset', {}, element('legend', {}, 'For whom?'), ...choices) : null,
    consequences,
    element('p', { class: 'soft' }, 'Later shares leave these photos out, until you give them back under People.'),
    savedPhotosNote(),
  ];
  confirmFirst(`End access to ${namePhotos(photos)}?`, content, 'End access', (dialog) => {
    const summary = `${joinNames(chosen().map((holder) => holder.name))} can no longer open ${namePhotos(photos)}.`;
    return endAccess(dialog, summary, ...chosen().map((holder) => async (/** @type {number} */ task) => {
      const report = await revoke(holder, photos, task);
      await afterwards?.();
      return report;
    }));
  });
}

/** @param {Holder} holder */
export function confirmRevokeAll(holder) {
  const ids = namesakes(holder).map((other) => other.id);
  const albums = (owned.value?.albums ?? []).filter((album) => album.recipients.some((recipient) => ids.includes(recipient.holder ?? '')));
  const linkCount = namesakes(holder).filter((other) => other.link).length;
  const lines = [
    `${holder.name} will no longer be able to open ${plural(heldByName(allPhotos(), holder).length, 'photo')}.`,
    albums.length ? `${holder.name} is removed from ${albums.length > 1 ? 'the albums' : 'the album'} ${joinNames(albums.map((album) => album.name))}.` : '',
    linkCount ? `This withdraws ${plural(linkCount, 'link')} for ${holder.name}.` : '',
    `If you share these photos with ${holder.name} again, the gallery asks whether to give them back.`,
  ];
  confirmFirst(`End all access for ${holder.name}?`, [...lines.filter(Boolean).map(paragraph), savedPhotosNote()], 'End all access',
    (dialog) => endAccess(dialog, `${holder.name} can no longer open any of your photos.`, (task) => revoke(holder, null, task)));
}

/** @type {(holder: Holder, number: number) => void} */
export function confirmWithdraw(holder, number) {
  const others = namesakes(holder).filter((other) => other !== holder && other.openCount > 0);
  const lines = [
    `The link stops working for good. It opens ${plural(holder.openCount, 'photo')}${holder.album === null ? '' : ` in the album ${holder.album}`}.`,
    ...others.map((other) => `${other.link ? 'Another link for' : 'The user'} ${other.name} can still open ${plural(other.openCount, 'photo')}.`),
  ];
  confirmFirst(`Withdraw the link for ${holder.name}?`, [...lines.map(paragraph), savedPhotosNote()], 'Withdraw link',
    (dialog) => endAccess(dialog, `The link for ${holder.name} no longer works.`, () => withdrawLink(number)));
}
