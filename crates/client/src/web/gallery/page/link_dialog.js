// @ts-check
// The dialog that creates a share link and displays its URL.
import { UNLIMITED_VIEWS, createLink, stageLinkImage } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, byId, field, isolate, notify, previewSelect, reportElements, statusArea } from './controls.js';
import { owned } from './store.js';
import { BatchReport, plural } from './text.js';

/** @typedef {File | import('./api.js').OwnedPhoto} Source */

const dialog = /** @type {HTMLDialogElement} */ (byId('link-dialog'));

/**
 * @param {Source[]} sources
 * @param {{ recipient?: string, views?: string }} defaults
 */
export function openLinkDialog(sources, defaults = {}) {
  const recipient = element('input', { required: true, maxlength: 64, placeholder: 'Grandma', autocomplete: 'off', value: defaults.recipient });
  const title = element('input', { maxlength: 64, autocomplete: 'off' });
  const views = element('input', { type: 'number', min: 1, max: UNLIMITED_VIEWS - 1, placeholder: 'Unlimited', value: defaults.views ?? 3 });
  const days = element('input', { type: 'number', min: 1, max: 365, value: 30, required: true });
  const preview = previewSelect('');
  const previewField = field('Preview', preview);
  // Unlimited links always show thumbnails.
  views.addEventListener('input', () => previewField.toggleAttribute('hidden', !views.value));

  const create = async () => {
    if (!form.reportValidity()) return;
    const terms = {
      name: recipient.value.trim(),
      views: views.value ? views.valueAsNumber : null,
      days: days.valueAsNumber,
      title: title.value.trim() || undefined,
      preview: preview.value || undefined,
    };
    await stageAndCreate(sources, terms, () => dialog.open && form.isConnected);
  };
  const form = element('form', { onsubmit: (/** @type {Event} */ event) => event.preventDefault() },
    element('h2', { id: 'link-title' }, sources.length === 1 ? 'Share this photo' : `Share ${plural(sources.length, 'photo')}`),
    element('p', { class: 'soft' }, 'Anyone with the link can open it in any browser.'),
    field('Recipient', recipient),
    sources.length > 1 ? field('Title (optional)', title) : null,
    field('Views per photo (blank for unlimited)', views),
    element('div', { class: 'fields' }, field('Expires in (days)', days), previewField),
    statusArea(),
    buttonRow(actionButton('Create share link', create, { type: 'submit', class: 'main' }), actionButton('Cancel', () => dialog.close())));
  dialog.replaceChildren(form);
  dialog.showModal();
}

/**
 * @param {Source[]} sources
 * @param {Parameters<typeof createLink>[1]} terms
 * @param {() => boolean} isWanted False once the user has closed the dialog.
 */
async function stageAndCreate(sources, terms, isWanted) {
  const report = new BatchReport('added');
  /** @type {number[]} */
  const staged = [];
  for (const [index, source] of sources.entries()) {
    notify(`Preparing photo ${index + 1} of ${sources.length}…`, 'busy');
    await stageLinkImage(source).then((number) => staged.push(number), (error) => report.addFailure(source.name, error));
    if (!isWanted()) return;
  }
  if (!staged.length) return notify('', 'bad', reportElements(report));
  notify('Creating link…', 'busy');
  const link = await createLink(staged, terms);
  link.failures.forEach(({ name, error }) => report.addFailure(name, error));
  report.addWarnings(link.warnings);
  showLink(terms.name, link, report);
  await owned.refresh();
}

/** @type {(recipient: string, link: import('./api.js').CreatedLink, report: BatchReport) => void} */
function showLink(recipient, { url, image_count: imageCount }, report) {
  const urlField = element('input', { readonly: true, value: url, 'aria-label': 'Share link', onfocus: () => urlField.select() });
  const copy = actionButton('Copy', () => navigator.clipboard.writeText(url).then(() => copy.replaceChildren('Copied')), { class: 'main' });
  // Sharing is rejected when the user cancels it.
  const share = 'share' in navigator ? actionButton('Share', () => navigator.share({ url }).catch(() => {})) : null;
  dialog.replaceChildren(element('div', {},
    element('h2', { id: 'link-title' }, 'Link for ', isolate(recipient)),
    element('p', { class: 'soft' }, `The link opens ${plural(imageCount, 'photo')}.`),
    urlField,
    statusArea(),
    buttonRow(copy, share, actionButton('Close', () => dialog.close()))));
  // The link exists now, so it is displayed even if the dialog was closed in the meantime.
  if (!dialog.open) dialog.showModal();
  if (report.tone !== 'good') notify('', report.tone, reportElements(report));
  copy.focus();
}
