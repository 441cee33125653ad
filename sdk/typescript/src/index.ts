export { Atoll } from './client.js'
export type * from './models.js'
export { type AtollConfig, AtollError, type Reference } from './transport.js'
