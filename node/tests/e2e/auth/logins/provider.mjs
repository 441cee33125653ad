// A certified OpenID Connect provider and a mail server, both on this machine. Prints a line of JSON when it is ready, and one for each mail.
//
//   node provider.mjs DASHBOARD…     where the dashboards are that people may return to
//   GET /token?login=ada             what ada gets by logging in as a browser does

import { createHash, randomBytes } from 'node:crypto'
import { createServer } from 'node:http'
import { createRequire } from 'node:module'

const require = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)
const { SMTPServer } = require('smtp-server')
const { default: Provider } = await import(require.resolve('oidc-provider'))

const CLIENT = 'atoll'
const SECRET = 'a+secret/with~symbols'
/** The public CLI. It shows the API its access token, which must therefore be a JWT for the nodes, with the address. */
const CLI = 'cli'
const HERE = '127.0.0.1'

// The provider's own notices are not for the trial.
console.info = console.error

function say(what) {
  process.stdout.write(`${JSON.stringify(what)}\n`)
}

const server = createServer()
await new Promise((ready) => server.listen(0, HERE, ready))
const issuer = `http://${HERE}:${server.address().port}`
// As at Google, the token endpoint has its own origin, and requires the client secret even with PKCE.
const tokenServer = createServer()
await new Promise((ready) => tokenServer.listen(0, HERE, ready))
const tokenEndpoint = `http://${HERE}:${tokenServer.address().port}/token`
const dashboards = process.argv.slice(2)
const publicClient = (client_id, redirect_uris) => ({
  client_id,
  token_endpoint_auth_method: 'none',
  redirect_uris,
  grant_types: ['authorization_code', 'refresh_token'],
  application_type: 'native',
})
/** The users `entra` and `okta` get those providers' claims. */
const VERIFICATION = { mallory: { email_verified: false }, entra: { xms_edov: true }, okta: {} }
const person = (id) => ({ name: id, email: `${id}@example.org`, ...(VERIFICATION[id] ?? { email_verified: true }) })
const provider = new Provider(issuer, {
  // A program on the person's machine may listen at any port.
  clients: [
    { ...publicClient(CLIENT, dashboards), token_endpoint_auth_method: 'client_secret_basic', client_secret: SECRET },
    publicClient(CLI, ['http://localhost/callback']),
  ],
  features: {
    resourceIndicators: {
      defaultResource: (_, client) => (client.clientId === CLI ? 'urn:atoll' : undefined),
      useGrantedResource: () => true,
      getResourceServerInfo: () => ({ scope: '', audience: CLIENT, accessTokenFormat: 'jwt' }),
    },
  },
  extraTokenClaims: (_, token) => (token.clientId === CLI ? person(token.accountId) : undefined),
  scopes: ['openid', 'offline_access'],
  claims: { openid: ['sub'], profile: ['name'], email: ['email', 'email_verified', 'xms_edov'] },
  conformIdTokenClaims: false,
  clientBasedCORS: () => false,
  issueRefreshToken: () => true,
  cookies: { keys: ['test'] },
  findAccount: (_, id) => ({ accountId: id, claims: () => ({ sub: id, ...person(id) }) }),
})
provider.use(async (context, next) => {
  await next()
  if (context.oidc?.route === 'discovery') context.body.token_endpoint = tokenEndpoint
})
const answer = provider.callback()
tokenServer.on('request', answer)

/** Does what a browser does: follows the provider's pages, fills in its forms, and exchanges the code. */
async function logIn(login) {
  const cookies = new Map()
  const go = async (url, form) => {
    const response = await fetch(new URL(url, issuer), {
      method: form ? 'POST' : 'GET',
      body: form && new URLSearchParams(form),
      headers: { cookie: [...cookies].map((pair) => pair.join('=')).join('; ') },
      redirect: 'manual',
    })
    for (const set of response.headers.getSetCookie()) {
      const [pair] = set.split(';')
      cookies.set(pair.slice(0, pair.indexOf('=')), pair.slice(pair.indexOf('=') + 1))
    }
    return response
  }
  const verifier = randomBytes(32).toString('base64url')
  const query = new URLSearchParams({
    client_id: CLIENT,
    response_type: 'code',
    scope: 'openid profile email',
    redirect_uri: dashboards[0],
    code_challenge: createHash('sha256').update(verifier).digest('base64url'),
    code_challenge_method: 'S256',
  })
  let next = (await go(`/auth?${query}`)).headers.get('location')
  while (!next.startsWith(dashboards[0])) {
    const page = await go(next)
    const form = next.includes('/interaction/') && (await page.text()).includes('name="login"')
    const filled = form ? { prompt: 'login', login, password: 'any' } : { prompt: 'consent' }
    const moved = next.includes('/interaction/') ? await go(next, filled) : page
    next = moved.headers.get('location')
  }
  const code = new URL(next).searchParams.get('code')
  const exchange = { grant_type: 'authorization_code', client_id: CLIENT, redirect_uri: dashboards[0], code, code_verifier: verifier }
  return (await go(new URL('/api/login/token', dashboards[0]), exchange)).json()
}

server.on('request', (request, response) => {
  const url = new URL(request.url, issuer)
  if (request.method !== 'GET' || url.pathname !== '/token') return answer(request, response)
  logIn(url.searchParams.get('login')).then(
    (tokens) => response.end(JSON.stringify(tokens)),
    (error) => response.writeHead(500).end(String(error)),
  )
})

const mail = new SMTPServer({
  authOptional: true,
  disabledCommands: ['STARTTLS'],
  onData(stream, session, done) {
    const parts = []
    stream.on('data', (part) => parts.push(part))
    stream.on('end', () => {
      const text = Buffer.concat(parts).toString()
      // Gmail rejects such messages.
      if (!/^Message-ID: <\S+@example\.org>/im.test(text)) return done(Object.assign(new Error('no Message-ID'), { responseCode: 550 }))
      say({ to: session.envelope.rcptTo.map(({ address }) => address), text })
      done()
    })
  },
})
mail.listen(0, HERE, () => say({ issuer, secret: SECRET, mail: `smtp://${HERE}:${mail.server.address().port}` }))
