// A question that must be answered before something is changed.
import { h } from "./dom.js";

// Resolves with the form's data, or with null if the user cancels.
export function ask({ title, text, fields = [], yes, danger = false }) {
  return new Promise((resolve) => {
    const form = h(
      "form",
      { method: "dialog" },
      h("h2", { id: "asked" }, title),
      text && h("p", null, text),
      ...fields,
      h(
        "p.buttons",
        null,
        h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
        h(danger ? "button.danger" : "button.main", { type: "submit", value: "yes" }, yes),
      ),
    );
    const dialog = h("dialog", { "aria-labelledby": "asked" }, form);
    const before = document.activeElement;
    dialog.addEventListener("close", () => {
      const said = dialog.returnValue === "yes" ? new FormData(form) : null;
      dialog.remove();
      if (before?.isConnected) before.focus({ preventScroll: true });
      resolve(said);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
