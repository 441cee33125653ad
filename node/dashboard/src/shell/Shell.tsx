// The header, navigation and routes of a logged-in user.

import { AppShell, Box, Burger, Button, NavLink, Text } from '@mantine/core'
import { useDisclosure, useDocumentTitle } from '@mantine/hooks'
import { BookOpen, Braces } from 'lucide-react'
import { type ReactNode, useRef, useState } from 'react'
import { Navigate, NavLink as PageLink, Route, Routes, useLocation, useParams } from 'react-router'

import { useLiveUpdates } from '../api/events'
import { EmptyState } from '../components/layout'
import { Preview } from '../pages/Preview'
import { SandboxPage } from '../pages/sandbox/SandboxPage'
import { ErrorBoundary } from './ErrorBoundary'
import { Header } from './Header'
import { LinkAccountOffer } from './LinkAccount'
import { NAV_GROUPS, PAGES } from './pages'
import { PendingInvitations } from './PendingInvitations'

export function Shell(): ReactNode {
  useLiveUpdates()
  const section = `/${useLocation().pathname.split('/')[1]}`
  const [isMenuOpen, { toggle, close }] = useDisclosure(false)
  const mainRef = useRef<HTMLElement>(null)
  useDocumentTitle([PAGES.find(({ path }) => path === section)?.name, 'Atoll'].filter(Boolean).join(' · '))
  return (
    <AppShell header={{ height: 52 }} navbar={{ width: 208, breakpoint: 'sm', collapsed: { mobile: !isMenuOpen } }} padding={{ base: 'md', md: 28 }}>
      <AppShell.Header>
        <SkipLink onClick={() => mainRef.current?.focus()} />
        <Header burger={<Burger opened={isMenuOpen} onClick={toggle} hiddenFrom="sm" size="sm" aria-label="Menu" />} />
      </AppShell.Header>
      {/* A collapsed navbar is only moved off screen, so hide it to remove it from the tab order. */}
      <AppShell.Navbar p="sm" aria-label="Pages" display={{ base: isMenuOpen ? 'flex' : 'none', sm: 'flex' }} style={{ overflowY: 'auto' }}>
        <Navigation onNavigate={close} />
      </AppShell.Navbar>
      <AppShell.Main ref={mainRef} tabIndex={-1} style={{ outline: 'none' }}>
        <Box maw={1320} mx="auto">
          <PendingInvitations />
          <LinkAccountOffer />
          <ErrorBoundary key={section}>
            <Routes>
              {PAGES.map(({ path, Component }) => (
                <Route key={path} path={path} element={<Component />} />
              ))}
              <Route path="/sandboxes/:id/:view?" element={<SandboxRoute />} />
              <Route path="/preview/:id/:port" element={<Preview />} />
              <Route path="/mesh" element={<Navigate to="/cluster" replace />} />
              <Route path="*" element={<EmptyState>Page not found.</EmptyState>} />
            </Routes>
          </ErrorBoundary>
        </Box>
      </AppShell.Main>
    </AppShell>
  )
}

function Navigation({ onNavigate }: { onNavigate: () => void }): ReactNode {
  return (
    <>
      {NAV_GROUPS.map(({ title, pages }) => (
        <Box key={title ?? ''} mb="md">
          {title ? (
            <Text size="xs" fw={600} px={10} mb={4}>
              {title}
            </Text>
          ) : null}
          {pages.map(({ path, name, Icon }) => (
            <NavLink key={path} component={PageLink} to={path} label={name} leftSection={<Icon size={16} />} onClick={onNavigate} />
          ))}
        </Box>
      ))}
      <NavLink href="/docs/" target="_blank" label="Manual" leftSection={<BookOpen size={16} />} mt="auto" />
      <NavLink href="/docs/rest-api" target="_blank" label="API reference" leftSection={<Braces size={16} />} />
    </>
  )
}

/** Moves keyboard focus past the navigation. It is visible only while focused. */
function SkipLink({ onClick }: { onClick: () => void }): ReactNode {
  const [isFocused, setFocused] = useState(false)
  return (
    <Button pos="absolute" left={8} top={isFocused ? 8 : -100} onFocus={() => setFocused(true)} onBlur={() => setFocused(false)} onClick={onClick}>
      Skip to content
    </Button>
  )
}

/** Resets all page state when the sandbox changes. */
function SandboxRoute(): ReactNode {
  const { id = '' } = useParams()
  return <SandboxPage key={id} />
}
