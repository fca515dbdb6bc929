import { h } from './dom.js';

const dialog = document.getElementById('confirmation');
const toast = document.getElementById('toast');

let cancel = () => {}; // answers the open confirmation, if there is one

// closeDialog closes any open dialog, as if the user had canceled it.
export function closeDialog() {
  cancel();
  dialog.close();
}

// confirmAction shows a modal dialog, and resolves to true if the user confirms. text should name the data that would be lost.
// If name is given, the user must type it first.
export function confirmAction(title, text, confirmLabel, name) {
  closeDialog();
  return new Promise((resolve) => {
    const closeWith = (value) => () => { dialog.close(); resolve(value); };
    const confirm = h('button', { class: 'danger', disabled: name !== undefined, onclick: closeWith(true) }, confirmLabel);
    const check = (event) => { confirm.disabled = event.target.value !== name; };
    dialog.replaceChildren(
      h('h2', { id: 'confirmation-title' }, title),
      h('p', {}, text),
      name === undefined ? '' : h('label', {}, h('span', {}, 'Type ', h('code', {}, name), ' to confirm.'),
        h('input', { autofocus: true, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', oninput: check })),
      h('div', { class: 'buttons' },
        h('button', { autofocus: true, onclick: closeWith(false) }, 'Cancel'),
        confirm),
    );
    cancel = () => resolve(false);
    dialog.oncancel = cancel;
    dialog.showModal();
  });
}

let hideTimer;

// showToast displays the outcome of an action for a few seconds.
export function showToast(text, isError = false) {
  toast.textContent = text;
  toast.className = isError ? 'shown bad' : 'shown';
  clearTimeout(hideTimer);
  hideTimer = setTimeout(() => { toast.className = ''; }, isError ? 12000 : 5000);
}

// runAction disables a button while its action runs, and shows the error if the action fails.
export async function runAction(button, action) {
  button.disabled = true;
  try {
    await action();
  } catch (error) {
    showToast(error.message, true);
  } finally {
    button.disabled = false;
  }
}

export const buildActionButton = (props, label, action) => h('button', { ...props, onclick: (event) => runAction(event.currentTarget, action) }, label);

// promptFields shows a modal form with an input for each field, and calls store with their texts. If that fails, the form
// stays open and shows the error.
export function promptFields(title, fields, store) {
  closeDialog();
  const inputs = fields.map(({ value, readonly }) => h('input', { value, readonly, autofocus: !readonly, size: 40, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' }));
  const problem = h('p', { class: 'hint note', role: 'alert' });
  const button = h('button', { class: 'main' }, 'Store');
  const submit = async (event) => {
    event.preventDefault();
    button.disabled = true;
    try {
      await store(...inputs.map((input) => input.value));
      if (button.isConnected) dialog.close(); // otherwise the user has opened another dialog meanwhile
    } catch (error) {
      problem.textContent = error.message;
    }
    button.disabled = false;
  };
  dialog.replaceChildren(h('h2', { id: 'confirmation-title' }, title),
    h('form', { onsubmit: submit }, fields.map(({ label }, i) => h('label', {}, label, inputs[i])), problem,
      h('div', { class: 'buttons' }, h('button', { type: 'button', onclick: () => dialog.close() }, 'Cancel'), button)));
  dialog.showModal();
}
