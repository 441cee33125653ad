// Renders the REST reference from this node's OpenAPI documents, so that it always matches the node's version.
const APIS = [
  { id: 'v1', title: 'API v1', base: '/api', cliPrefix: '' },
  { id: 'v2', title: 'API v2', base: '/api/v2', cliPrefix: 'v2/' },
]
const METHODS = ['get', 'post', 'put', 'patch', 'delete']
const STATUS_RANGES = { '4XX': 'Client error', '5XX': 'Server error' }

/** Strings become text nodes, so nothing in a document is parsed as HTML. */
function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties)
  node.append(...children.flat(Infinity).filter(Boolean))
  return node
}

const code = (text) => element('code', {}, text)
const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1)
const joined = (items, separator) => items.flatMap((item, index) => (index ? [separator, item] : [item]))
/** Descriptions use no Markdown other than code spans. */
const prose = (text = '') => text.split('`').map((part, index) => (index % 2 ? code(part) : part))
const paragraph = (text) => text && element('p', {}, prose(text))
const heading = (tag, id, text) => element(tag, { id }, element('a', { href: `#${id}` }, text))

function table(headings, rows) {
  const row = (tag, cells) => element('tr', {}, cells.map((cell) => element(tag, {}, cell)))
  const content = element('table', {}, element('thead', {}, row('th', headings)), element('tbody', {}, rows.map((cells) => row('td', cells))))
  return rows.length > 0 && element('div', { className: 'table', tabIndex: 0 }, content)
}

const referenceName = (schema) => schema.$ref.split('/').pop()
const resolve = (api, schema) => (schema.$ref ? api.schemas[referenceName(schema)] ?? {} : schema)

function renderType(api, schema = {}) {
  if (schema.$ref) return element('a', { href: `#${api.id}-schema-${referenceName(schema)}` }, referenceName(schema))
  if (schema.allOf) return joined(schema.allOf.map((part) => renderType(api, part)), ' and ')
  if (schema.enum) return joined(schema.enum.map((value) => code(String(value))), ', ')
  const variants = schema.oneOf ?? schema.anyOf ?? (Array.isArray(schema.type) && schema.type.map((type) => ({ ...schema, type })))
  if (variants) return joined(variants.toSorted((a, b) => (a.type === 'null') - (b.type === 'null')).map((variant) => renderType(api, variant)), ' | ')
  if (schema.type === 'array') return ['Array<', renderType(api, schema.items), '>']
  if (schema.properties) return ['{ ', joined(Object.entries(schema.properties).map(([name, field]) => [`${name}: `, renderType(api, field)]), ', '), ' }']
  if (schema.type === 'object' && schema.additionalProperties) return ['Map<string, ', renderType(api, schema.additionalProperties), '>']
  return schema.type === 'string' && schema.format ? `string (${schema.format})` : schema.type ?? 'any'
}

function fieldsOf(api, schema) {
  const { allOf = [], properties = {}, required = [] } = resolve(api, schema)
  const own = Object.entries(properties).map(([name, field]) => ({ name, schema: field, required: required.includes(name) }))
  return [...allOf.flatMap((part) => fieldsOf(api, part)), ...own]
}

function fieldRow(api, { name, schema = {}, required, description, in: place }) {
  const text = description ?? schema.description ?? schema.oneOf?.find((variant) => variant.description)?.description
  const notes = [
    schema.maximum !== undefined && (schema.minimum === undefined ? `At most ${schema.maximum}.` : `From ${schema.minimum} to ${schema.maximum}.`),
    schema.default !== undefined && schema.default !== null && ['Default: ', code(JSON.stringify(schema.default))],
  ]
  const flags = [place, required && 'required'].filter(Boolean).join(', ')
  return [[code(name), flags && element('small', {}, flags)], renderType(api, schema), [prose(text), notes.map((note) => note && element('small', {}, note))]]
}

const fieldTable = (api, fields) => table(['Name', 'Type', 'Description'], fields.map((field) => fieldRow(api, field)))
const bodies = (message) => Object.entries(message?.content ?? {})
const renderBody = (api, [mediaType, { schema }]) => (mediaType === 'application/json' ? renderType(api, schema) : code(mediaType))

function example(api, method, path, { parameters = [], requestBody }) {
  const placeholder = (name) => name.replace(/[A-Z]/g, '_$&').toUpperCase()
  const query = parameters.filter((it) => it.in === 'query' && it.required).map(({ name }) => `${name}=${placeholder(name)}`).join('&')
  // The CLI fills in the organization.
  const target = api.cliPrefix + path.slice(1).replace(/\{(\w+)\}/g, (whole, name) => (name === 'organizationId' ? whole : placeholder(name)))
  const words = ['atoll api', method !== 'get' && `-X ${method.toUpperCase()}`, query ? `'${target}?${query}'` : target, requestBody && '--input body.json']
  return words.filter(Boolean).join(' ')
}

/** Returns a collapsed entry, whose content is rendered when it is first opened. */
function entry(id, summary, renderContent) {
  const details = element('details', { id }, element('summary', {}, summary))
  details.addEventListener('toggle', () => details.append(element('div', {}, renderContent())), { once: true })
  return details
}

/** Turns `listVolumes` or `WebhookController_getStatus` into a sentence. */
const describeId = (id) => `${capitalize(id.replace(/^\w+Controller_/, '').replaceAll('_', ' ').replace(/[A-Z][a-z]/g, (start) => ` ${start.toLowerCase()}`).trim())}.`

function renderOperation(api, method, path, operation) {
  const { operationId, summary, description, parameters = [], requestBody, responses } = operation
  const id = `${api.id}-${operationId}`
  // A summary is the first paragraph of a description, and can have several sentences.
  const title = summary?.split(/(?<=\.)\s+(?=[A-Z`])/)[0] ?? describeId(operationId)
  const line = [element('b', { className: method }, method.toUpperCase()), ' ', code(api.base + path), ' ', element('span', {}, prose(title))]
  const details = entry(id, line, () => [
    paragraph(summary?.slice(title.length).trim()),
    paragraph(description),
    element('pre', { tabIndex: 0 }, code(example(api, method, path, operation))),
    parameters.length > 0 && [element('h4', {}, 'Parameters'), fieldTable(api, parameters)],
    bodies(requestBody).map((body) => [element('h4', {}, 'Request body: ', renderBody(api, body)), fieldTable(api, fieldsOf(api, body[1].schema ?? {}))]),
    element('h4', {}, 'Responses'),
    table(['Status', 'Body', 'Description'], Object.entries(responses).map(([status, response]) => [
      status,
      bodies(response).length ? joined(bodies(response).map((body) => renderBody(api, body)), ' or ') : 'none',
      prose(response.description || STATUS_RANGES[status] || (status < 400 ? 'Success' : 'Error')),
    ])),
    element('p', {}, 'Operation ID: ', element('a', { href: `#${id}` }, operationId), operation.security ? '' : '. It needs no API key.'),
  ])
  details.dataset.text = [method, api.base + path, operationId, title].join(' ').toLowerCase()
  return details
}

function renderSchema(api, name, schema) {
  const details = entry(`${api.id}-schema-${name}`, code(name), () => [
    paragraph(schema.description),
    fieldTable(api, fieldsOf(api, schema)) || element('p', {}, renderType(api, schema)),
  ])
  details.dataset.text = name.toLowerCase()
  return details
}

async function renderApi({ id, title, base, cliPrefix }) {
  const url = `${base}/openapi.json`
  const response = await fetch(url)
  if (!response.ok) throw new Error(`${url} returned status ${response.status}`)
  const { paths, components } = await response.json()
  const api = { id, base, cliPrefix, schemas: components?.schemas ?? {} }
  const groups = new Map()
  for (const [path, item] of Object.entries(paths)) {
    for (const method of METHODS.filter((method) => item[method])) {
      const tag = (item[method].tags?.[0] ?? path.split('/')[1]).toLowerCase()
      groups.set(tag, [...(groups.get(tag) ?? []), renderOperation(api, method, path, item[method])])
    }
  }
  const sorted = [...groups].sort(([a], [b]) => a.localeCompare(b))
  sorted.push(['schemas', Object.entries(api.schemas).map(([name, schema]) => renderSchema(api, name, schema))])
  const label = (tag) => capitalize(tag.replaceAll('-', ' ').replace(/^api /, 'API '))
  return element('section', {},
    heading('h2', id, title),
    element('p', {}, joined(sorted.map(([tag]) => element('a', { href: `#${id}-${tag}-group` }, label(tag))), ' · ')),
    element('p', {}, 'OpenAPI document: ', element('a', { href: url }, url)),
    sorted.map(([tag, entries]) => element('section', {}, heading('h3', `${id}-${tag}-group`, label(tag)), entries)),
  )
}

const root = document.querySelector('#rest-reference')
const filter = element('input', { type: 'search', placeholder: 'Filter by method, path or name', ariaLabel: 'Filter the operations' })
const status = element('p', { role: 'status' }, 'Loading…')

function applyFilter() {
  const words = filter.value.toLowerCase().split(/\s+/).filter(Boolean)
  for (const details of root.querySelectorAll('details')) details.hidden = !words.every((word) => details.dataset.text.includes(word))
  for (const section of root.querySelectorAll('section')) section.hidden = !section.querySelector('details:not([hidden])')
  root.classList.toggle('filtered', words.length > 0)
  status.textContent = root.querySelector('details:not([hidden])') ? '' : 'Nothing matches.'
}

function reveal(hash) {
  const target = document.getElementById(hash.slice(1))
  if (!root.contains(target)) return
  if (target.closest('[hidden]')) {
    filter.value = ''
    applyFilter()
  }
  if (target.tagName === 'DETAILS') target.open = true
  target.scrollIntoView()
}

root.replaceChildren(filter, status)
try {
  root.append(...(await Promise.all(APIS.map(renderApi))))
  const links = APIS.map(({ id, title }) => element('li', {}, element('a', { href: `#${id}` }, title)))
  document.querySelector('nav [aria-current] + ul')?.append(...links)
  filter.addEventListener('input', applyFilter)
  addEventListener('hashchange', () => reveal(location.hash))
  applyFilter()
  reveal(location.hash)
} catch (error) {
  status.textContent = `Cannot load the reference: ${error.message}. Reload the page, or open it on another node.`
}
