// @ts-check
// The dialogs that share photos or an album with users, or through a link.
import { keepShareable, refreshOwned, showSummary, withProgress } from './actions.js';
import { UNLIMITED_VIEWS, editAlbum, share, withdrawLink } from './api.js';
import { element } from './common.js';
import { actionButton, checkbox, field, isolate, previewSelect } from './controls.js';
import { FormDialog } from './dialog.js';
import { owned } from './store.js';
import { BatchReport, joinNames, namePhotos, plural } from './text.js';

/** @typedef {import('./api.js').Terms} Terms */
/** @typedef {{ photos: import('./api.js').PhotoRef[], album?: import('./api.js').Album }} Target What is shared. */
/** @typedef {{ name?: string, views?: string }} Defaults */

const MAX_NAME_LENGTH = 64;

/** @param {Target} target */
const nameTarget = ({ photos, album }) => (album ? `the album ${album.name}` : namePhotos(photos));

/** @type {(target: Target, terms: Terms, report: BatchReport) => Promise<import('./api.js').ReportedLink | undefined>} */
async function give(target, terms, report) {
  const { album } = target;
  const photos = album ? [] : keepShareable(target.photos, report);
  if (!album && !photos.length) return undefined;
  const response = await withProgress(`Sharing ${nameTarget(target)}`,
    (task) => (album ? editAlbum(album.name, terms, task) : share({ ...terms, photos }, task)));
  report.add(response);
  await refreshOwned();
  return response.links[0];
}

/** The fields that name users and their views. */
export class UserFields {
  /** @param {Defaults} defaults */
  constructor(defaults = {}) {
    const users = Object.values(owned.value?.holders ?? {}).filter((holder) => !holder.link);
    const attributes = { placeholder: 'bob, carol', autocapitalize: 'none', autocomplete: 'off', spellcheck: 'false', list: 'users' };
    this.names = element('input', { ...attributes, value: defaults.name });
    this.suggestions = element('datalist', { id: 'users' }, ...users.map((user) => element('option', { value: user.name })));
    this.views = element('input', { type: 'number', min: 1, max: UNLIMITED_VIEWS, value: defaults.views ?? 3, required: true });
    this.preview = previewSelect('blurred');
    this.keepLocation = element('input', { type: 'checkbox' });
  }

  get entries() {
    return this.names.value.split(/[,;]/).map((name) => name.trim()).filter(Boolean);
  }

  get recipients() {
    return this.entries.map((entry) => entry.split('=')[0]);
  }

  /** As on the command line, `bob=3` sets one recipient's views. */
  get quotas() {
    return this.entries.map((entry) => (entry.includes('=') ? entry : `${entry}=${this.views.value}`)).join(',');
  }
}

/**
 * @param {Target} target
 * @param {Defaults} defaults
 */
export function openUserDialog(target, defaults = {}) {
  const { album, photos } = target;
  const dialog = new FormDialog('share-dialog');
  const fields = new UserFields(defaults);
  Object.assign(fields.names, { required: true, pattern: '.*[^,; ].*' });
  fields.keepLocation.checked = album?.keepsLocation ?? false;

  /** @type {(terms: Terms, recipients: string[]) => Promise<void>} */
  const submit = async (terms, recipients) => {
    const report = new BatchReport('shared');
    await give(target, terms, report);
    if (!report.isStopped) dialog.close();
    const count = Math.max(...recipients.map((recipient) => report.countDelivered(photos.length, recipient)));
    const served = recipients.filter((recipient) => !photos.length || report.countDelivered(photos.length, recipient) > 0);
    const shared = album || count === photos.length ? nameTarget(target) : plural(count, 'photo');
    const summary = served.length ? `Shared ${shared} with ${joinNames(served)}.${report.locationNote}` : '';
    showSummary(summary, report, { label: 'Give back and share', repeat: () => submit({ ...terms, restore: true }, recipients) });
  };
  const start = () => {
    const preview = album ? undefined : fields.preview.value || undefined;
    return submit({ to: fields.quotas, preview, keepLocation: fields.keepLocation.checked }, fields.recipients);
  };
  dialog.show([`Share ${nameTarget(target)}`], [
    album ? element('p', { class: 'soft' }, 'They also get the photos that you add later. Someone who has the album gets these views afresh.') : null,
    field('Registered users', fields.names),
    fields.suggestions,
    element('div', { class: 'fields' }, field('Views per photo', fields.views), album ? null : field('Preview', fields.preview)),
    checkbox(fields.keepLocation, `Let ${album ? "all of the album's users" : 'these recipients'} see where the photos were taken`),
  ], [dialog.submitButton('Share', start)]);
}

/**
 * @param {Target} target
 * @param {Defaults} defaults
 */
export function openLinkDialog(target, defaults = {}) {
  const { album, photos } = target;
  const dialog = new FormDialog('link-dialog');
  const recipient = element('input', { required: true, maxlength: MAX_NAME_LENGTH, placeholder: 'Grandma', autocomplete: 'off', value: defaults.name });
  const title = element('input', { maxlength: MAX_NAME_LENGTH, autocomplete: 'off' });
  const views = element('input', { type: 'number', min: 1, max: UNLIMITED_VIEWS / 2, placeholder: 'Unlimited', value: defaults.views ?? 3 });
  /** @param {string} name */
  const hasLink = (name) => Boolean(album?.recipients.some((other) => other.isLink && other.holder && other.name.toLowerCase() === name.toLowerCase()));
  const isChange = hasLink(defaults.name ?? '');
  const days = element('input', { type: 'number', min: 1, max: 365, ...(isChange ? { placeholder: 'Unchanged' } : { value: 30, required: true }) });
  recipient.readOnly = isChange;
  recipient.addEventListener('input', () => {
    recipient.setCustomValidity(hasLink(recipient.value.trim()) ? 'The album already has a link for this name.' : '');
  });
  const preview = previewSelect('');
  const previewField = album ? null : field('Preview', preview);
  // Unlimited links always show thumbnails.
  views.addEventListener('input', () => previewField?.toggleAttribute('hidden', !views.value));

  /** @type {(terms: Terms & { link: { name: string } }) => Promise<boolean>} Resolves to whether there is a link. */
  const submit = async (terms) => {
    const report = new BatchReport('added');
    const link = await give(target, terms, report);
    if (link) showLink(dialog, terms.link.name, link);
    else if (report.tone === 'good') report.addWarnings(['the link is created once the album has a photo']);
    // Only an album's link can get more photos.
    const isReplaced = link && !album;
    const repeat = async () => {
      const hasNewLink = await submit({ ...terms, restore: true });
      if (isReplaced && hasNewLink) await withdrawLink(link.number).then(refreshOwned);
    };
    const label = isReplaced ? 'Give back, and replace this link' : 'Give back and share';
    if (report.tone !== 'good') showSummary('', report, { label, repeat });
    return Boolean(link);
  };
  const start = () => {
    const link = { name: recipient.value.trim(), views: views.value ? views.valueAsNumber : null, days: days.valueAsNumber || undefined };
    return submit({ link: { ...link, title: title.value.trim() || undefined }, preview: preview.value || undefined });
  };
  const later = album ? 'It also opens the photos that you add later.' : 'To add photos to a link later, share an album instead.';
  dialog.show([`Link to ${nameTarget(target)}`], [
    element('p', { class: 'soft' }, isChange
      ? 'The link keeps its address, and gets these views of each photo afresh.'
      : `Anyone with the link can open it in any browser. ${later}`),
    field('Who is it for?', recipient),
    !album && photos.length > 1 ? field('Title (optional)', title) : null,
    field('Views per photo (blank for unlimited)', views),
    element('div', { class: 'fields' }, field('Expires in (days)', days), previewField),
  ], [dialog.submitButton(isChange ? 'Change link' : 'Create link', start)]);
}

/**
 * The link exists now, so it is displayed even if the dialog was closed in the meantime.
 * @type {(dialog: FormDialog, recipient: string, link: import('./api.js').ReportedLink) => void}
 */
function showLink(dialog, recipient, { url, photos }) {
  const urlField = element('input', { readonly: true, value: url, 'aria-label': 'Share link', onfocus: () => urlField.select() });
  const copy = actionButton('Copy', () => navigator.clipboard.writeText(url).then(() => copy.replaceChildren('Copied')), { class: 'main' });
  // Sharing is rejected when the user cancels it.
  const send = 'share' in navigator ? actionButton('Send', () => navigator.share({ url }).catch(() => {})) : null;
  const note = element('p', { class: 'soft' }, `The link opens ${plural(photos, 'photo')}. You can copy it again under People.`);
  dialog.show(['Link for ', isolate(recipient)], [note, urlField], [copy, send], 'Close');
  copy.focus();
}
