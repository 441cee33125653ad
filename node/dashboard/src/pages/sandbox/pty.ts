// Connects a terminal emulator to a PTY session in a sandbox.

import type { Terminal } from '@xterm/xterm'

import { ApiError, api, fetchToolbox, unwrap } from '../../api/client'
import { errorMessage } from '../../components/feedback'

/** The maximum number of input characters to buffer while connecting. */
const BUFFERED_CHARS_MAX = 64 * 1024

export type ConnectionStatus = { state: 'connecting' | 'connected' } | { state: 'disconnected'; reason: string }

/** Each window has one session per sandbox, which keeps running while other pages are shown. */
function getSessionId(): string {
  const id = sessionStorage.getItem('atoll-terminal') ?? crypto.getRandomValues(new Uint32Array(2)).join('')
  sessionStorage.setItem('atoll-terminal', id)
  return `dashboard-${id}`
}

function post(sandboxId: string, path: string, body: object): Promise<Response> {
  return fetchToolbox(sandboxId, path, { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) })
}

/** Creates or reuses the PTY session and returns its URL. Browsers cannot set WebSocket headers, so the sandbox's token goes in the URL. */
async function openSession(sandboxId: string, id: string, { cols, rows }: Terminal): Promise<URL> {
  const path = { sandboxIdOrName: sandboxId, port: 1 }
  const { token } = await unwrap(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/preview-url', { params: { path } }))
  try {
    await post(sandboxId, '/process/pty', { id, cols, rows })
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 409)) throw error
    // The session already exists. A resize makes its programs redraw.
    await post(sandboxId, `/process/pty/${id}/resize`, { cols: cols - 1, rows })
  }
  const url = new URL(`/toolbox/${sandboxId}/process/pty/${id}/connect`, window.location.href)
  url.protocol = url.protocol.replace('http', 'ws')
  url.searchParams.set('DAYTONA_SANDBOX_AUTH_KEY', token)
  return url
}

/** Connects the terminal and returns a cleanup function. Input typed while connecting is sent completely or not at all. */
export function attach(terminal: Terminal, sandboxId: string, onStatus: (status: ConnectionStatus) => void): () => void {
  const id = getSessionId()
  let socket: WebSocket | undefined
  let buffered = ''
  let isDetached = false
  const detach = (): void => {
    isDetached = true
    socket?.close()
  }
  const disconnect = (reason: string): void => {
    if (!isDetached) onStatus({ state: 'disconnected', reason })
    detach()
  }
  const send = (input: string): void => {
    if (isDetached) return
    if (socket?.readyState === WebSocket.OPEN) socket.send(new TextEncoder().encode(input))
    else if (buffered.length + input.length <= BUFFERED_CHARS_MAX) buffered += input
    else disconnect('There was too much input while connecting, so none of it was sent.')
  }
  const resize = ({ cols, rows }: { cols: number; rows: number }): void => {
    if (!isDetached) post(sandboxId, `/process/pty/${id}/resize`, { cols, rows }).catch(() => undefined)
  }
  const connect = (url: URL): void => {
    if (isDetached) return
    socket = new WebSocket(url)
    socket.binaryType = 'arraybuffer'
    socket.onopen = () => {
      onStatus({ state: 'connected' })
      resize(terminal)
      terminal.onResize(resize)
      if (buffered) send(buffered)
    }
    // Text frames are control messages, and binary frames are output.
    socket.onmessage = ({ data }: MessageEvent<ArrayBuffer | string>) => {
      if (typeof data !== 'string') terminal.write(new Uint8Array(data))
    }
    socket.onclose = () => disconnect('The terminal session has ended.')
  }
  terminal.onData(send)
  openSession(sandboxId, id, terminal)
    .then(connect)
    .catch((error: unknown) => disconnect(errorMessage(error)))
  return detach
}
