import react from '@vitejs/plugin-react'
import { defineConfig } from 'vite'

import { licenses } from './licenses'

/** For `npm run dev`: the node that serves the API. */
const node = process.env.ATOLL_URL ?? 'http://127.0.0.1:9100'

export default defineConfig({
  base: '/dashboard/',
  plugins: [react(), licenses()],
  build: {
    chunkSizeWarningLimit: 1200,
    reportCompressedSize: false,
    // The manual links to the font, so its name has no hash.
    rollupOptions: { output: { assetFileNames: ({ names }) => `assets/[name]${names[0]?.endsWith('.woff2') ? '' : '-[hash]'}[extname]` } },
  },
  server: { proxy: { '/api': { target: node, ws: true }, '/toolbox': { target: node, ws: true } } },
})
