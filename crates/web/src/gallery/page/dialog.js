// @ts-check
// Modal forms. Each exists only while it is open, and a later one covers the earlier ones.
import { element } from './common.js';
import { actionButton, buttonRow, byId, notify, statusArea } from './controls.js';

/** @typedef {(Node | null)[]} Content */

export class FormDialog {
  /** @param {string} id */
  constructor(id) {
    this.title = element('h2', { id: `${id}-title` });
    this.form = element('form', { onsubmit: (/** @type {Event} */ event) => event.preventDefault() });
    this.status = statusArea();
    this.dialog = element('dialog', { id, class: 'form', 'aria-labelledby': this.title.id }, this.form);
    this.openerKey = document.activeElement?.getAttribute('data-key');
    this.dialog.addEventListener('close', () => this.handleClose());
    // The viewer listens on the document, and would move to another photo behind this dialog.
    this.dialog.addEventListener('keydown', (event) => event.stopPropagation());
  }

  get isOpen() {
    return this.dialog.open;
  }

  /**
   * Opens the dialog, or replaces its contents.
   * @param {(Node | string)[]} title
   * @param {Content} content
   * @param {Content} buttons
   */
  show(title, content, buttons, closeLabel = 'Cancel') {
    this.title.replaceChildren(...title);
    this.status.replaceChildren();
    this.closeButton = actionButton(closeLabel, () => this.dialog.close(), { class: 'close' });
    this.form.replaceChildren(this.title, ...content.flatMap((part) => part ?? []), this.status, buttonRow(...buttons, this.closeButton));
    if (this.isOpen) return;
    document.body.append(this.dialog);
    this.dialog.showModal();
  }

  /** Closes the dialog because its work is done. */
  close() {
    this.status.replaceChildren();
    this.dialog.close();
  }

  handleClose() {
    if (this.isOpen) return;
    this.dialog.remove();
    // Closing the dialog does not stop what the server has begun.
    if (this.status.matches('.busy') && this.status.querySelector('.running')) notify('', 'busy', [...this.status.childNodes]);
    // A redraw has replaced the button that opened the dialog.
    if (document.activeElement !== document.body) return;
    const successor = this.openerKey && document.querySelector(`[data-key="${CSS.escape(this.openerKey)}"]`);
    const fallback = byId(byId('people').hidden ? 'select' : 'show-people');
    (successor instanceof HTMLElement && successor.offsetParent ? successor : fallback).focus({ preventScroll: true });
  }

  /**
   * Creates the main button, which acts only if the form is valid.
   * @param {string} label
   * @param {() => unknown} action
   */
  submitButton(label, action, style = 'main') {
    return actionButton(label, () => this.form.reportValidity() && action(), { type: 'submit', class: style });
  }
}

/**
 * Asks before access ends. Cancel has the focus, so that a second press of Enter ends nothing.
 * @param {string} title
 * @param {Content} content
 * @param {string} label
 * @param {(dialog: FormDialog) => unknown} action
 */
export function confirmFirst(title, content, label, action) {
  const dialog = new FormDialog('confirm-dialog');
  dialog.show([title], content, [dialog.submitButton(label, () => action(dialog), 'main danger')]);
  dialog.closeButton?.focus();
}
