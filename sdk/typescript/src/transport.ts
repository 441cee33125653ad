// Sends the requests of the generated client.

declare const process: { env: Record<string, string | undefined> } | undefined

const DEFAULT_TIMEOUT_MS = 300_000

/** An ID, a name, or an object with an ID, such as a checkpoint or the Daytona SDK's sandbox. */
export type Reference = string | { readonly id: string }

export interface AtollConfig {
  /** Defaults to `DAYTONA_API_URL`. */
  apiUrl?: string
  /** Defaults to `DAYTONA_API_KEY`. */
  apiKey?: string
  /** The time limit of each request. Defaults to five minutes. */
  timeoutMs?: number
}

/** An error response. `code` is machine-readable, such as `NOT_FOUND`, and absent if a proxy sent the response. */
export class AtollError extends Error {
  override readonly name = 'AtollError'

  constructor(
    message: string,
    readonly statusCode: number,
    readonly code?: string,
  ) {
    super(message)
  }
}

export class Transport {
  readonly #apiUrl: string
  readonly #apiKey: string
  readonly #timeoutMs: number

  constructor(config: AtollConfig = {}) {
    const env = typeof process === 'undefined' ? {} : process.env
    const { apiUrl = env.DAYTONA_API_URL, apiKey = env.DAYTONA_API_KEY, timeoutMs = DEFAULT_TIMEOUT_MS } = config
    if (!apiUrl || !apiKey) throw new TypeError('set DAYTONA_API_URL and DAYTONA_API_KEY, or pass apiUrl and apiKey')
    this.#apiUrl = apiUrl.replace(/\/$/, '')
    this.#apiKey = apiKey
    this.#timeoutMs = timeoutMs
  }

  protected async call<T>(method: string, path: string, request: { query?: object; body?: object } = {}): Promise<T> {
    const url = new URL(this.#apiUrl + path)
    for (const [name, value] of Object.entries(request.query ?? {})) {
      if (value !== undefined && value !== null) url.searchParams.set(name, String(value))
    }
    const response = await fetch(url, {
      method,
      headers: { authorization: `Bearer ${this.#apiKey}`, 'content-type': 'application/json' },
      body: JSON.stringify(request.body),
      signal: AbortSignal.timeout(this.#timeoutMs),
    })
    for (const [, text = ''] of (response.headers.get('warning') ?? '').matchAll(/299 - "((?:[^"\\]|\\.)*)"/g)) {
      console.warn(`Atoll: ${text.replace(/\\(.)/g, '$1')}`)
    }
    if (!response.ok) {
      const error: { message?: string; code?: string } | null = await response.json().catch(() => null)
      const message = error?.message ?? `${url} returned ${response.status} ${response.statusText}`
      throw new AtollError(message, response.status, error?.code)
    }
    const text = await response.text()
    return (text ? JSON.parse(text) : undefined) as T
  }
}

/** Encodes a reference as one segment of a URL path. */
export function segment(reference: Reference): string {
  const text = typeof reference === 'string' ? reference : reference.id
  // These would address the parent resource: deleting the checkpoint ".." would delete the sandbox.
  if (!text || text === '.' || text === '..') throw new TypeError(`${JSON.stringify(text)} is not an ID or a name`)
  return encodeURIComponent(text)
}
