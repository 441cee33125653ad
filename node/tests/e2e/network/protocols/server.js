// Serves HTTP on port 8000, HTTPS on 8443, gRPC on 9000, and gRPC with TLS on 9443.
const fs = require('fs'), http = require('http'), http2 = require('http2'), https = require('https')

// How each request with an x-id header has ended. A client may ask before it has.
const outcomes = {}
function outcome(headers) {
  const entry = (outcomes[headers['x-id']] ??= {})
  entry.promise ??= new Promise((resolve) => (entry.resolve = resolve))
  return entry
}

const routes = {
  '/reject': (_, response) => response.writeHead(413, { 'content-length': 9, connection: 'close' }).end('too large'),
  '/echo': (request, response) => {
    response.on('close', () => outcome(request.headers).resolve(request.complete ? 'complete' : 'aborted'))
    request.pipe(response)
  },
  '/endless': (request, response) => {
    response.on('close', () => outcome(request.headers).resolve('closed'))
    const timer = setInterval(() => response.write('a'), 20)
    response.on('close', () => clearInterval(timer))
  },
  '/outcome': async (request, response) => response.end(await outcome(request.headers).promise),
  '/request-trailers': (request, response) => request.resume().on('end', () => response.end(request.trailers['x-sum'])),
  '/response-trailers': (_, response) => {
    response.write('a')
    response.addTrailers({ 'x-sum': '1' })
    response.end()
  },
  '/after-eof': (request, response) => request.socket.on('end', () => response.end('late')),
  '/until-close': (request) => request.socket.end('HTTP/1.1 200 OK\r\n\r\nall'),
  '/truncated': (request, response) => response.write('a', () => request.socket.destroy()),
  '/range': (request, response) => {
    const [first, last] = request.headers.range.match(/\d+/g).map(Number)
    response.writeHead(206, { 'content-range': `bytes ${first}-${last}/10` }).end('0123456789'.slice(first, last + 1))
  },
}

function serveHttp(server, port) {
  server.httpAllowHalfOpen = true
  server.on('request', (request, response) => routes[request.url](request, response))
  server.on('checkContinue', (request, response) => {
    if (request.url !== '/reject') response.writeContinue()
    server.emit('request', request, response)
  })
  server.listen(port)
}

const message = (text) => Buffer.concat([Buffer.from([0, 0, 0, 0, text.length]), Buffer.from(text)])

async function serveCall(stream, headers) {
  const head = { ':status': 200, 'content-type': 'application/grpc' }
  const method = headers[':path'].split('/').pop()
  stream.on('error', () => {})
  if (method === 'Reject') {
    return stream.respond({ ...head, 'grpc-status': 8, 'grpc-message': 'too large' }, { endStream: true })
  }
  stream.respond(head, { waitForTrailers: true })
  stream.on('wantTrailers', () => stream.sendTrailers({ 'grpc-status': 0, 'x-received': Object.keys(headers).join() }))
  if (method === 'Echo') return stream.pipe(stream)
  stream.resume()
  if (method === 'Outcome') return stream.end(message(await outcome(headers).promise))
  stream.on('close', () => outcome(headers).resolve('closed'))
  stream.write(message('started'))
}

const tls = { key: fs.readFileSync('key.pem'), cert: fs.readFileSync('cert.pem') }
http2.createServer().on('stream', serveCall).listen(9000)
http2.createSecureServer(tls).on('stream', serveCall).listen(9443)
serveHttp(https.createServer(tls), 8443)
// The tests wait for this port.
serveHttp(http.createServer(), 8000)
