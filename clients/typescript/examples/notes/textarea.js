// @ts-check
import * as Y from "yjs";

/**
 * Keeps a textarea equal to a document's text. A rich editor would use its own binding, such as y-codemirror or y-prosemirror.
 * @param {HTMLTextAreaElement} area
 * @param {Y.Doc} doc
 */
export function bindTextarea(area, doc) {
  const text = doc.getText();
  area.value = text.toString();

  area.oninput = () => {
    // Whole characters are compared, so that an edit never splits an emoji.
    const [before, after] = [[...text.toString()], [...area.value]];
    const shorter = Math.min(before.length, after.length);
    const afterCaret = [...area.value.slice(area.selectionEnd)].length;
    let [head, tail] = [0, 0];
    while (tail < Math.min(shorter, afterCaret) && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
    while (head < shorter - tail && before[head] === after[head]) head++;
    const start = before.slice(0, head).join("").length;
    doc.transact(() => {
      text.delete(start, before.slice(head, before.length - tail).join("").length);
      text.insert(start, after.slice(head, after.length - tail).join(""));
    });
  };

  /** @type {Y.RelativePosition[]} */
  let selection = [];
  doc.on("beforeAllTransactions", () => {
    selection = [area.selectionStart, area.selectionEnd].map((index) => Y.createRelativePositionFromTypeIndex(text, index, -1));
  });
  text.observe((_event, transaction) => {
    if (transaction.local) return;
    area.value = text.toString();
    const [start, end] = selection.map((position) => Y.createAbsolutePositionFromRelativePosition(position, doc)?.index ?? 0);
    area.setSelectionRange(start, end);
  });
}
