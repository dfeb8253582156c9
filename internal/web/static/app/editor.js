import { html, useEffect, useRef, useState } from "../lib/core.js";
import { creationURLs, discardDrafts, useDraft } from "./drafts.js";
import { concerns, Fields, initialValues, useSubmit } from "./form.js";
import { capitalize, same } from "./format.js";
import { delay, useTask } from "./live.js";
import { Card, Diff, Equivalent, Notice } from "./ui.js";

/** A YAML editor that marks `problems`, each with a `message` and optionally a `line`, `column` and `warning`. */
function CodeEditor({ name, value, onChange, problems, readOnly }) {
  const parent = useRef();
  const [editor, setEditor] = useState();
  const [error, setError] = useState();
  const latest = useRef();
  latest.current = { value, onChange };

  useTask(
    async (signal) => {
      const cm = await import("../lib/editor.js").catch(setError);
      if (!cm || signal.aborted) return;
      const view = new cm.EditorView({
        parent: parent.current,
        doc: latest.current.value,
        extensions: [
          cm.lineNumbers(),
          cm.lintGutter(),
          cm.history(),
          cm.keymap.of([...cm.defaultKeymap, ...cm.historyKeymap]),
          cm.yaml(),
          cm.syntaxHighlighting(cm.classHighlighter),
          cm.EditorState.readOnly.of(readOnly),
          cm.EditorView.lineWrapping,
          cm.EditorView.cspNonce.of(document.documentElement.dataset.nonce),
          cm.EditorView.contentAttributes.of({ "aria-label": name, tabindex: 0 }),
          cm.EditorView.updateListener.of((update) => {
            const editedByUser = update.docChanged && !update.transactions[0].isUserEvent("reset");
            if (editedByUser) latest.current.onChange(update.state.doc.toString());
          }),
        ],
      });
      signal.addEventListener("abort", () => view.destroy());
      setEditor({ cm, view });
    },
    [readOnly],
  );

  useEffect(() => {
    const doc = editor?.view.state.doc;
    const { value } = latest.current;
    if (doc && doc.toString() !== value) {
      editor.view.dispatch({ changes: { from: 0, to: doc.length, insert: value }, userEvent: "reset" });
    }
  }, [editor, value]);

  useEffect(() => {
    if (!editor) return;
    const { state } = editor.view;
    const marks = problems
      .filter((p) => p.line)
      .map(({ line, message, warning }) => {
        const { from, to, text } = state.doc.line(Math.min(line, state.doc.lines));
        return { from: from + text.search(/\S|$/), to, message, severity: warning ? "warning" : "error" };
      });
    editor.view.dispatch(editor.cm.setDiagnostics(state, marks));
  }, [editor, JSON.stringify(problems)]);

  function goTo(line) {
    const { doc } = editor.view.state;
    editor.view.dispatch({ selection: { anchor: doc.line(Math.min(line, doc.lines)).from }, scrollIntoView: true });
    editor.view.focus();
  }

  return html`
    ${error && html`<${Notice}>The editor could not be loaded. Reload the page.<//>`}
    <div class="editor" ref=${parent}></div>
    <ul class="problems" aria-label="Problems" aria-live="polite">
      ${problems.map(
        (p) => html`
          <li class=${p.warning ? "warning" : "failing"}>
            ${p.line > 0 && html`<button type="button" class="small" onClick=${() => goTo(p.line)}>Line ${p.line}</button>`}
            <span>${p.field && `${p.field}: `}${p.message}</span>
          </li>
        `,
      )}
    </ul>
  `;
}

/**
 * Edits the text `source`, which may change on the server meanwhile.
 *
 * `save`, `preview`, `lint` and `equivalent` are called with the text and the values of `fields`.
 * `save` also gets the source that the edit is based on, and returns the new source if that is not
 * the text. `preview` returns content to show, `lint` a list of problems, and `locate(text, field)` the
 * line of a field that an error names.
 */
export function SourceEditor({
  name,
  source: loaded,
  creating,
  readOnly,
  fields = [],
  save,
  saveLabel = "Save",
  preview,
  lint,
  locate,
  equivalent,
}) {
  const form = useRef();
  const [draft, setDraft] = useDraft();
  const [saved, setSaved] = useState();
  const [lints, setLints] = useState([]);
  const [effects, setEffects] = useState();
  const { busy, error, run, clear } = useSubmit(form);

  // After a save, `loaded` is out of date until the next refresh. Show the saved text in the meantime.
  const outdated = saved?.replaces === loaded && !error?.diff;
  useEffect(() => {
    if (!outdated) setSaved(undefined);
  }, [saved, outdated]);
  const source = outdated ? saved.source : loaded;

  const unedited = { text: source, base: source, values: initialValues(fields) };
  const { text, base, values } = draft ?? unedited;
  const dirty = text !== source;
  const changedOnServer = !creating && !busy && base !== source;
  const conflict = dirty && changedOnServer;

  function edit(change) {
    setDraft((old = unedited) => {
      const next = { ...old, ...change(old) };
      const edited = next.text !== source || !same(next.values, unedited.values);
      return edited ? next : undefined;
    });
  }

  function onChange(text) {
    edit(() => ({ text }));
    if (error) clear();
  }

  useTask(
    async (signal) => {
      await delay(500, signal);
      if (!lint || signal.aborted) return;
      const found = await lint(text, values).catch((e) => [{ message: `Not checked: ${e.message}`, warning: true }]);
      if (!signal.aborted) setLints(found);
    },
    [text, values.engine],
  );

  function onSubmit(event) {
    event.preventDefault();
    if (conflict) return;
    run(async () => {
      const urls = creationURLs();
      const stored = (await save(text, values, base)) ?? text;
      if (creating) return discardDrafts(urls);
      setSaved({ source: stored, replaces: loaded });
      // Keep what was typed while the request ran.
      setDraft((old) => (old && old.text !== text ? { ...old, base: stored } : undefined));
    });
  }

  function keepMyText() {
    edit(() => ({ base: source }));
    clear();
  }

  function discard() {
    setDraft();
    clear();
  }

  async function dryRun() {
    const content = await preview(text, values);
    setEffects({ text, values, content });
  }

  const setValues = (change) => edit((old) => ({ values: change(old.values) }));

  // Causes that are not about one of the fields are about the text.
  const causes = (error?.causes ?? []).filter((cause) => !fields.some((field) => concerns(field, cause)));
  const problems =
    causes.length > 0 ? causes.map((cause) => ({ line: locate?.(text, cause.field ?? ""), ...cause })) : lints;
  const showError = error && !error.causes?.length && !conflict;
  const effectsAreCurrent = effects?.text === text && same(effects.values, values);
  const hasInput = dirty || creating;
  return html`
    <form class="form" ref=${form} onSubmit=${onSubmit}>
      ${fields.length > 0 && html`<${Fields} fields=${fields} values=${values} setValues=${setValues} error=${error} />`}
      ${
        conflict &&
        html`
          <${Notice} health="warning">
            <strong>This was changed by someone else while you were editing.</strong> Their change is below. To keep it,
            make it in your text too.
            <${Diff} before=${base} after=${source} />
            <button type="button" onClick=${keepMyText}>Continue with my text</button>
          <//>
        `
      }
      <div>
        <${CodeEditor}
          name=${name}
          value=${text}
          onChange=${onChange}
          problems=${problems}
          readOnly=${Boolean(readOnly)}
        />
      </div>
      ${showError && html`<${Notice}>${capitalize(error.message)}<//>`}
      ${dirty && !creating && html`<${Card} title="Your changes"><${Diff} before=${source} after=${text} /><//>`}
      ${effectsAreCurrent && effects.content}
      ${
        !readOnly &&
        html`
          ${equivalent && html`<${Equivalent} text=${equivalent(text, values)} />`}
          <div class="buttons">
            ${draft && html`<button type="button" onClick=${discard}>Discard changes</button>`}
            ${preview && html`<button type="button" onClick=${() => run(dryRun)}>Dry run</button>`}
            <button class="primary" aria-busy=${busy} disabled=${conflict || !hasInput}>${saveLabel}</button>
          </div>
        `
      }
    </form>
  `;
}
