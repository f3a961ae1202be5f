// @ts-check
// The viewer's side panel: a photo's properties, its recipients and their permissions, and its view history.
import { UNLIMITED_VIEWS, getViewHistory, grantView, requestViews, revokeViews } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, isolate, notify, paragraph, redraw, statusArea } from './controls.js';
import { openLinkDialog } from './link_dialog.js';
import { inbox, owned } from './store.js';
import { describeError, formatTime, plural } from './text.js';

/** @typedef {import('./api.js').Photo} Photo */
/** @typedef {import('./api.js').OwnedPhoto} OwnedPhoto */
/** @typedef {import('./api.js').ReceivedPhoto} ReceivedPhoto */
/** @typedef {import('./api.js').Recipient} Recipient */

export class DetailsPanel {
  /** @param {HTMLElement} parent */
  constructor(parent) {
    /** @type {Photo | null} */
    this.photo = null;
    this.parent = parent;
    this.content = element('div');
    this.status = statusArea();
    this.panel = element('aside', { id: 'details', 'aria-label': 'Details', tabindex: -1 }, this.content, this.status);
    this.toggleButton = element('button', { type: 'button', 'aria-expanded': 'false', onclick: () => this.toggle() }, 'Details');
    parent.closest('dialog')?.addEventListener('keydown', (event) => {
      if (event.key === 'i' && !event.repeat && !event.altKey && !event.ctrlKey && !event.metaKey) this.toggle();
    });
  }

  toggle() {
    if (this.panel.isConnected) {
      this.panel.remove();
      this.toggleButton.focus();
    } else {
      this.parent.append(this.panel);
      this.panel.focus();
    }
    this.toggleButton.setAttribute('aria-expanded', String(this.panel.isConnected));
    if (this.photo) this.show(this.photo);
  }

  /** @param {Photo} photo */
  show(photo) {
    if (photo.id !== this.photo?.id) this.status.replaceChildren();
    this.photo = photo;
    if (!this.panel.isConnected) return;
    redraw(this.content, [element('h2', {}, isolate(photo.name)), ...(photo.isOwned ? ownedDetails(photo) : receivedDetails(photo))]);
    if (document.activeElement === document.body) this.panel.focus();
  }
}

/**
 * Whether the permission is in force, even if no views are left.
 * @param {ReceivedPhoto | Recipient} holder
 */
export function hasAccess(holder) {
  const isInactiveLink = 'isLink' in holder && holder.isLink && !holder.link;
  return Boolean(holder.balance && !holder.balance.is_revoked && !isInactiveLink);
}

/**
 * An unlimited link counts down like any other, so a balance near its start means unlimited.
 * @param {number} left
 */
const isUnlimited = (left) => left > UNLIMITED_VIEWS / 2;

/** @param {import('./api.js').ViewBalance} balance */
function describeBalance({ granted, left, is_revoked: isRevoked }) {
  if (isRevoked) return 'Access revoked';
  if (granted < UNLIMITED_VIEWS) return `${left} of ${plural(granted, 'view')} left`;
  // An unlimited link may have been given a quota later.
  return isUnlimited(left) ? 'Unlimited views' : `${plural(left, 'view')} left`;
}

/** @type {(photo: Photo, first: Record<string, string | null>) => HTMLElement} Omits the properties without a value. */
function propertyList(photo, first) {
  const properties = {
    ...first,
    [photo.albums.length === 1 ? 'Album' : 'Albums']: photo.albums.join(', '),
    Expires: photo.expires === null ? null : formatTime(photo.expires),
    'Encrypted file': photo.file ?? 'Not on this computer',
  };
  const rows = Object.entries(properties).flatMap(([name, value]) => (value ? [element('dt', {}, name), element('dd', {}, isolate(value))] : []));
  return element('dl', {}, ...rows);
}

/** @param {ReceivedPhoto} photo */
export function requestViewsButton(photo) {
  const request = async () => {
    const outcome = await requestViews(photo.id, photo.balance?.granted || 1).then(() => 'Request sent to the owner.', describeError);
    button.replaceWith(paragraph(outcome));
    await inbox.refresh();
  };
  const button = actionButton('Request views', request, { class: 'main' });
  return button;
}

/** @param {ReceivedPhoto} photo */
function receivedDetails(photo) {
  return [
    propertyList(photo, { From: photo.owner, Views: photo.balance ? describeBalance(photo.balance) : 'No access' }),
    photo.balance?.left ? null : requestViewsButton(photo),
  ];
}

/** @param {OwnedPhoto} photo */
function ownedDetails(photo) {
  const recipients = photo.recipients.map((recipient) => recipientRow(photo, recipient));
  const opened = photo.recipients.reduce((sum, { balance }) => sum + balance.spent + balance.leased, 0);
  return [
    propertyList(photo, {}),
    element('h3', {}, 'Shared with'),
    recipients.length ? element('ul', {}, ...recipients) : element('p', { class: 'soft' }, 'Only you can open this photo.'),
    photo.file ? actionButton('Create link', () => openLinkDialog([photo]), { class: 'main', 'data-key': 'link' }) : null,
    ...(opened ? [element('h3', {}, `Opened ${plural(opened, 'time')}`), viewHistory(photo)] : []),
  ];
}

/**
 * Describes what a link opens, since copying the URL of an album's link gives access to more than this photo.
 * @param {import('./api.js').ActiveLink} link
 */
function linkScope({ album, images }) {
  const photos = images > 1 ? `all ${plural(images, 'photo')}` : 'every photo';
  if (album !== null) return { label: 'Copy album link', opens: `${photos} in the album ${album}` };
  return images > 1 ? { label: `Copy link to ${plural(images, 'photo')}`, opens: photos } : { label: 'Copy link', opens: 'only this photo' };
}

/** @param {Recipient} recipient */
function copyLinkButton({ id, link }) {
  if (!link?.url) return null;
  const [url, { label, opens }] = [link.url, linkScope(link)];
  const copy = () => navigator.clipboard.writeText(url).then(() => notify(`Link copied. It opens ${opens}.`));
  return actionButton(label, copy, { 'data-key': `copy ${id}` });
}

/** @type {(photo: OwnedPhoto, recipient: Recipient) => HTMLElement} */
function recipientRow(photo, recipient) {
  const { id, name, image, balance, isLink, link } = recipient;
  const isInactiveLink = isLink && !link;
  /** @type {(text: string, label: string, change: typeof grantView, result: string) => HTMLElement} */
  const changeButton = (text, label, change, result) => actionButton(text, async () => {
    const note = await change(image, id);
    notify(note ? `${result} ${note}` : result);
    await Promise.all([owned.refresh(), inbox.refresh()]);
  }, { 'aria-label': label, 'data-key': `${text} ${image} ${id}` });
  const canGrant = !isInactiveLink && !isUnlimited(balance.left);
  const canRevoke = hasAccess(recipient) && balance.left > 0;
  const kind = isLink ? element('span', { class: 'soft' }, isInactiveLink ? ' (inactive link)' : ' (share link)') : null;
  const state = isInactiveLink ? `opened ${plural(balance.spent, 'time')}` : describeBalance(balance).toLowerCase();
  const isOpenLink = link && hasAccess(recipient);
  return element('li', {},
    element('p', {}, element('bdi', { class: 'name' }, name), kind, `: ${state}`),
    isOpenLink ? element('p', { class: 'soft' }, `The link opens ${linkScope(link).opens}. Expires ${formatTime(link.until)}.`) : null,
    buttonRow(
      isOpenLink ? copyLinkButton(recipient) : null,
      canGrant ? changeButton('+1 view', `Give ${name} one more view`, grantView, `${name} has one more view of ${photo.name}.`) : null,
      canRevoke ? changeButton('Revoke', `Revoke access for ${name}`, revokeViews, `${name} can no longer open ${photo.name}.`) : null));
}

/** @param {OwnedPhoto} photo */
function viewHistory(photo) {
  const list = element('ol');
  getViewHistory(photo).then(
    (views) => list.append(...views.map(({ who, at, leased }) =>
      element('li', {}, isolate(who), `, ${formatTime(at)}`, leased ? `: reserved ${plural(leased, 'view')} for offline use` : null))),
    (error) => list.append(element('li', {}, paragraph(describeError(error)))));
  return list;
}
