// @ts-check
// Words what a user or a link may do with a photo, and creates the buttons that change it.
import { refreshOwned, showSummary, withProgress } from './actions.js';
import { giveBack, grantView } from './api.js';
import { actionButton, buttonRow, notify } from './controls.js';
import { confirmRevoke } from './ending.js';
import { holderOf, isActive, owned } from './store.js';
import { BatchReport, formatTime, joinNames, namePhotos, plural } from './text.js';

/** @typedef {import('./api.js').Access} Access */
/** @typedef {import('./api.js').Holder} Holder */
/** @typedef {import('./api.js').OwnedPhoto} OwnedPhoto */

/** @param {Access} access */
export function describeAccess({ state, left, used }) {
  if (state === 'withheld' || state === 'expired') return state;
  if (left === null) return 'unlimited views';
  return `${left} of ${plural(left + used, 'view')} left`;
}

/** @param {Access} access */
export function describeTimes({ state, expires, lastView }) {
  const expiry = expires !== null && state !== 'withheld' ? `${state === 'expired' ? 'Expired' : 'Expires'} ${formatTime(expires)}.` : '';
  return `${expiry} ${lastView === null ? '' : `Last viewed ${formatTime(lastView)}.`}`.trim();
}

/** @param {OwnedPhoto} photo */
export const namesWithAccess = (photo) =>
  [...new Set(photo.access.filter((access) => access.state === 'open').map((access) => holderOf(access).name))];

/**
 * Describes what a link opens, since copying the URL of an album's link gives access to more than one photo.
 * @param {Holder} link
 */
export function linkScope({ album, openCount }) {
  const photos = plural(openCount, 'photo');
  if (album !== null) return { label: 'Copy album link', opens: `${photos} in the album ${album}` };
  return { label: openCount > 1 ? `Copy link to ${photos}` : 'Copy link', opens: photos };
}

/** @param {Holder} holder */
export function copyLinkButton(holder) {
  const url = holder.link?.url;
  if (!url) return null;
  const { label, opens } = linkScope(holder);
  const copy = () => navigator.clipboard.writeText(url).then(() => notify(`Link copied. It opens ${opens}.`));
  return actionButton(label, copy, { 'data-key': `copy ${holder.id}` });
}

/** @type {(photos: OwnedPhoto[], holder: Holder) => Promise<void>} */
export async function giveBackPhotos(photos, holder) {
  const report = new BatchReport('given back');
  report.add(await withProgress(`Giving back ${namePhotos(photos)}`, (task) => giveBack(photos, holder, task)));
  // An album also reports what it withholds from its other recipients.
  report.withheld = report.withheld.filter(({ recipient }) => recipient === holder.name);
  await refreshOwned();
  const wanted = new Set(photos.map((photo) => photo.id));
  const isOpen = (/** @type {Access} */ access) => access.holder === holder.id && access.state === 'open';
  const reopened = (owned.value?.photos ?? []).filter((photo) => wanted.has(photo.id) && photo.access.some(isOpen));
  if (reopened.length < photos.length && report.tone === 'good') {
    const count = plural(photos.length - reopened.length, 'photo');
    report.addWarnings([`${holder.name} had no views left of ${count}; hint: use "+1 view" to give more`]);
  }
  const albums = (owned.value?.albums ?? []).filter(({ name }) => reopened.some((photo) => photo.albums.includes(name)));
  const isDirect = !holder.link && albums.length && !albums.some(({ recipients }) => recipients.some((other) => other.holder === holder.id));
  const route = isDirect ? ` This is a direct share: ${holder.name} is not in ${joinNames(albums.map(({ name }) => name))}, and gets no later photos.` : '';
  showSummary(reopened.length ? `${holder.name} can open ${namePhotos(reopened)} again.${route}` : '', report);
}

/** @type {(photo: OwnedPhoto, access: Access) => Promise<void>} */
async function addView(photo, access) {
  const report = new BatchReport('changed');
  report.add(await grantView(access.image ?? photo.image, access.holder));
  showSummary(report.withheld.length ? '' : `${holderOf(access).name} has one more view of ${photo.name}.`, report);
  await refreshOwned();
}

/** @type {(photo: OwnedPhoto, access: Access, ...first: (HTMLElement | null)[]) => HTMLElement} */
export function accessButtons(photo, access, ...first) {
  const holder = holderOf(access);
  const { name } = holder;
  /** @type {(text: string, label: string, action: () => unknown, key?: string) => HTMLElement} */
  const button = (text, label, action, key = 'toggle') =>
    actionButton(text, action, { 'aria-label': label, 'data-key': `${key} ${photo.id} ${holder.id}` });
  const isWithheld = access.state === 'withheld';
  // A withheld photo without a view to give back can still get a new one.
  const canAddView = access.left !== null && (isActive(access) || (isWithheld && access.used > 0));
  return buttonRow(
    ...first,
    isWithheld ? button('Give back', `Give back ${photo.name} to ${name}`, () => giveBackPhotos([photo], holder)) : null,
    canAddView ? button('+1 view', `Give ${name} one more view of ${photo.name}`, () => addView(photo, access), 'add') : null,
    isActive(access) ? button('End access', `End access to ${photo.name} for ${name}`, () => confirmRevoke([photo], [holder])) : null);
}
