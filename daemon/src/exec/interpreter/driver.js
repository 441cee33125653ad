// Runs the code of one JavaScript or TypeScript context. The daemon starts it as `node - <number> <language>`, this text on standard input.
// Requests and reports are those of `driver.py`. Children of the code may inherit the channel: all they can harm is their own context.
//
// Code is evaluated as a browser's console does it: variables stay, and `await` works at the top.
'use strict'
;(() => {
  // Code may put its own in the place of what is global.
  const { process, console, JSON, Object, Promise, Error, String } = globalThis
  const { Session } = require('inspector')
  const { createRequire } = require('module')
  const { Socket } = require('net')
  const { isAbsolute, join } = require('path')
  const { pathToFileURL } = require('url')
  const { inspect } = require('util')
  const { Script } = require('vm')

  const TEXT_MAX = 64 * 1024
  const INTERRUPTED = 'ERR_SCRIPT_EXECUTION_INTERRUPTED'
  const [number, language] = process.argv.splice(1).slice(1)
  const channel = new Socket({ fd: Number(number), readable: true, writable: true })
  const session = new Session()
  session.connect()
  // By a run's number, what its code came to: the inspector puts it there.
  const box = {}
  let boxId
  let own = require
  // Ends the run that is going on, whatever its code still waits for.
  let settle = () => {}

  const post = (method, params) =>
    new Promise((resolve, reject) => session.post(method, params, (error, answer) => (error ? reject(error) : resolve(answer))))

  const report = (fields) => channel.write(JSON.stringify(fields) + '\n')

  async function serve() {
    // What is written must be in the pipe before its run is reported as done.
    for (const stream of [process.stdout, process.stderr]) stream._handle?.setBlocking?.(true)
    globalThis.box = box
    boxId = (await post('Runtime.evaluate', { expression: 'box' })).result.objectId
    delete globalThis.box
    let text = ''
    channel.setEncoding('utf8')
    for await (const piece of channel) {
      text += piece
      for (let end = text.indexOf('\n'); end >= 0; end = text.indexOf('\n')) {
        const request = JSON.parse(text.slice(0, end))
        text = text.slice(end + 1)
        await answer(request)
      }
    }
    process.reallyExit(0)
  }

  async function answer({ id, code, envs, cwd, shows }) {
    const before = Object.keys(envs).map((name) => [name, process.env[name]])
    let folder = null
    let outcome
    try {
      Object.assign(process.env, envs)
      if (cwd !== null) {
        folder = process.cwd()
        process.chdir(cwd)
      }
      const settled = new Promise((resolve) => (settle = resolve))
      outcome = await Promise.race([run(id, code), settled])
      if (shows && outcome.value !== undefined) {
        report({ id, type: 'result', data: { 'text/plain': clipped(inspect(outcome.value)) } })
      }
    } catch (error) {
      outcome = error?.code === INTERRUPTED ? { interrupted: true } : { error }
    }
    settle = () => {}
    delete box[id]
    if (folder !== null) {
      try {
        process.chdir(folder)
      } catch {}
    }
    for (const [name, value] of before) {
      if (value === undefined) delete process.env[name]
      else process.env[name] = value
    }
    const interrupted = outcome.interrupted === true
    if (interrupted) outcome.error = new Error('interrupted')
    if ('error' in outcome) report({ id, type: 'error', ...described(outcome.error) })
    report({ id, type: 'done', interrupted })
  }

  async function run(id, code) {
    try {
      globalThis.require = own = createRequire(join(process.cwd(), 'code.js'))
    } catch {
      // The folder has been removed.
    }
    const expression = withoutImports(language === 'typescript' ? withoutTypes(code) : code)
    const objectGroup = `run ${id}`
    let evaluated
    globalThis.begin = () => {
      delete globalThis.begin
      evaluated = post('Runtime.evaluate', { expression, replMode: true, objectGroup })
    }
    // So that an interruption also ends a loop that waits for nothing.
    new Script('begin()').runInThisContext({ breakOnSigint: true })
    const { result, exceptionDetails } = await evaluated
    const { value, unserializableValue, objectId } = exceptionDetails?.exception ?? result
    const argument = objectId ? { objectId } : unserializableValue ? { unserializableValue } : { value }
    const functionDeclaration = `function (value) { this[${id}] = { value } }`
    await post('Runtime.callFunctionOn', { functionDeclaration, objectId: boxId, arguments: [argument] })
    await post('Runtime.releaseObjectGroup', { objectGroup })
    const found = box[id]?.value
    if (exceptionDetails) return { error: found }
    // Most scripts end by calling their own `main`, and what that does is theirs.
    return { value: found instanceof Promise ? await found : found }
  }

  // Only modules can import. Those at the beginning, where they usually are, become variables like all others.
  function withoutImports(code) {
    const gap = /(?:\s|\/\/.*|\/\*[^]*?\*\/|;)*/y
    const one = /import\s*(?:([\w$]+)\s*,?\s*)?(?:\*\s*as\s+([\w$]+)|\{([^}]*)\})?\s*(?:from\s*)?(['"])([^'"\n]+)\4(?:\s*(?:with|assert)\s*(\{[^}]*\}))?/y
    let place = 0
    let begin = ''
    for (;;) {
      gap.lastIndex = place
      gap.exec(code)
      one.lastIndex = gap.lastIndex
      const found = one.exec(code)
      if (!found) return begin + code.slice(place)
      const [, whole, all, some, , name, attributes = '{}'] = found
      const module = `await importModule(${JSON.stringify(name)}, ${attributes})`
      const names = [whole && `default: ${whole}`, some?.replace(/\s+as\s+/g, ': ')].filter(Boolean)
      const lines = '\n'.repeat(code.slice(place, one.lastIndex).split('\n').length - 1)
      begin += `const { ${names.join(', ')} } = ${module};${all ? `const ${all} = ${module};` : ''}${lines}`
      place = one.lastIndex
    }
  }

  // As `require` finds it, from the folder of the run; a package may be for `import` only.
  function importModule(name, attributes) {
    let found = name
    try {
      found = own.resolve(name)
    } catch {}
    const options = Object.keys(attributes).length > 0 ? { with: attributes, assert: attributes } : undefined
    return import(isAbsolute(found) ? pathToFileURL(found).href : name, options)
  }

  function withoutTypes(code) {
    for (const place of ['typescript', '/usr/local/lib/node_modules/typescript', '/usr/lib/node_modules/typescript']) {
      let typescript
      try {
        typescript = own(place)
      } catch {
        continue
      }
      const compilerOptions = { target: typescript.ScriptTarget.ESNext, module: typescript.ModuleKind.ESNext, isolatedModules: true }
      // An import may be for the next run.
      const kept = parseInt(typescript.version) >= 5 ? { verbatimModuleSyntax: true } : { preserveValueImports: true, importsNotUsedAsValues: 1 }
      Object.assign(compilerOptions, kept)
      const { outputText, diagnostics } = typescript.transpileModule(code, { compilerOptions, reportDiagnostics: true })
      const [wrong] = diagnostics
      if (wrong) throw new SyntaxError(typescript.flattenDiagnosticMessageText(wrong.messageText, '\n'))
      return outputText.replace(/^export \{\};\n?$/m, '')
    }
    throw new Error('there is no typescript in the sandbox: npm install typescript')
  }

  function described(error) {
    if (!(error instanceof Error)) return { name: 'Error', value: clipped(inspect(error)), traceback: `Uncaught ${clipped(inspect(error))}` }
    const lines = String(error.stack ?? error).split('\n')
    const ours = lines.findIndex((line) => line.includes('node:inspector') || line.includes('[stdin]'))
    const shown = ours < 0 ? lines : lines.slice(0, ours)
    return { name: clipped(String(error.name)), value: clipped(String(error.message)), traceback: clipped(shown.join('\n')) }
  }

  function clipped(text) {
    if (text.length <= TEXT_MAX) return text
    const half = TEXT_MAX / 2
    return `${text.slice(0, half)}\n[... ${text.length - 2 * half} characters omitted ...]\n${text.slice(-half)}`
  }

  // What `process.exit` throws, as nothing after it may run. Who catches and prints it sees nothing.
  const EXIT = Object.assign(new Error(''), { name: '', stack: '', [inspect.custom]: () => '' })
  process.exit = () => {
    settle({})
    throw EXIT
  }
  // What fails later, in a timer perhaps, fails alone.
  const complain = (error) => error === EXIT || console.error(described(error).traceback)
  process.on('uncaughtException', complain)
  process.on('unhandledRejection', complain)
  process.on('SIGINT', () => settle({ interrupted: true }))
  Object.defineProperty(globalThis, 'importModule', { value: importModule, enumerable: false })
  serve()
})()
