import '@mantine/core/styles.css'
import '@mantine/notifications/styles.css'

import { type CSSVariablesResolver, MantineProvider, createTheme } from '@mantine/core'
import { Notifications } from '@mantine/notifications'
import { QueryClient, QueryClientProvider } from '@tanstack/react-query'
import { StrictMode } from 'react'
import { createRoot } from 'react-dom/client'
import { BrowserRouter } from 'react-router'

import { ApiError } from './api/client'
import { App } from './App'
import { resume } from './session'

const theme = createTheme({
  primaryColor: 'cyan',
  // A shade on which white text is readable.
  primaryShade: 9,
  defaultRadius: 'md',
  cursorType: 'pointer',
  components: {
    Anchor: { defaultProps: { size: 'sm' } },
    Modal: { defaultProps: { closeButtonProps: { 'aria-label': 'Close' } } },
  },
})

/** Mantine's own grey and green are hard to read. */
const variables: CSSVariablesResolver = () => ({
  variables: {},
  light: { '--mantine-color-dimmed': '#5c636a', '--mantine-color-teal-light-color': '#066649' },
  dark: { '--mantine-color-dimmed': '#a0a0a0' },
})

const queries = new QueryClient({
  defaultOptions: {
    queries: {
      // Events report most changes, and polling catches the rest.
      refetchInterval: 15_000,
      staleTime: 1_000,
      // Client errors are not retried.
      retry: (failures, error) => failures < 2 && !(error instanceof ApiError && error.status < 500),
    },
  },
})

const root = document.getElementById('root')
if (!root) throw new Error('the root element is missing')
const render = (failure?: unknown): void =>
  createRoot(root).render(
    <StrictMode>
      <MantineProvider theme={theme} cssVariablesResolver={variables} defaultColorScheme="auto">
        <Notifications position="top-right" />
        <QueryClientProvider client={queries}>
          <BrowserRouter basename="/dashboard">
            <App failure={failure} />
          </BrowserRouter>
        </QueryClientProvider>
      </MantineProvider>
    </StrictMode>,
  )
resume().then(() => render(), render)
