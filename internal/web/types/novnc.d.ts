/** The part of noVNC that the console uses. The package has no declarations. */
declare module "@novnc/novnc" {
  export default class RFB extends EventTarget {
    constructor(parent: HTMLElement, socket: WebSocket);
    background: string;
    scaleViewport: boolean;
    focus(options?: FocusOptions): void;
    disconnect(): void;
    sendCtrlAltDel(): void;
    /** Presses and releases a key, unless `down` is given. */
    sendKey(keysym: number, code: string | null, down?: boolean): void;
  }
}
