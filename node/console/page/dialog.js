import { h } from './dom.js';

const box = document.getElementById('ask');
const line = document.getElementById('said');

// confirmAction shows a modal dialog, and resolves to true if the user confirms. text should name the data that would be lost.
export function ask(title, text, yes) {
  return new Promise((resolve) => {
    const answer = (value) => () => { box.close(); resolve(value); };
    box.replaceChildren(
      h('h2', { id: 'ask-title' }, title),
      h('p', {}, text),
      h('div', { class: 'buttons' },
        h('button', { autofocus: true, onclick: answer(false) }, 'Cancel'),
        h('button', { class: 'danger', onclick: answer(true) }, yes)),
    );
    box.oncancel = () => resolve(false);
    box.showModal();
  });
}

let silence;

// showToast displays the outcome of an action for a few seconds.
export function say(text, bad = false) {
  line.textContent = text;
  line.className = bad ? 'shown bad' : 'shown';
  clearTimeout(silence);
  silence = setTimeout(() => { line.className = ''; }, bad ? 12000 : 5000);
}

// runAction disables a button while its action runs, and shows the error if the action fails.
export async function attempt(button, action) {
  button.disabled = true;
  try {
    await action();
  } catch (failed) {
    say(failed.message, true);
  } finally {
    button.disabled = false;
  }
}
