// RFB identifies keys by X11 keysyms. That of a printable ASCII character is its code.
const shift = 0xffe1;
/** @type {Record<string, number>} */
const controlKeys = { "\n": 0xff0d, "\t": 0xff09 };

/**
 * Returns, for each character of a text, the keys to hold down together on a US keyboard.
 * It throws if a character has no key.
 * @param {string} text
 */
export function keystrokes(text) {
  return [...text.replace(/\r\n?/g, "\n")].map((character) => {
    if (!/[ -~\n\t]/.test(character)) {
      throw new Error(`the text contains ${JSON.stringify(character)}, which a US keyboard cannot type`);
    }
    const key = controlKeys[character] ?? character.charCodeAt(0);
    return /[A-Z~!@#$%^&*()_+{}|:"<>?]/.test(character) ? [shift, key] : [key];
  });
}
