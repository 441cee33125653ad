// Applies the design tokens to Mantine's components.

import '@mantine/core/styles.css'
import '@mantine/notifications/styles.css'
import './tokens.css'
import './global.css'

import { type CSSVariablesResolver, createTheme } from '@mantine/core'

export const theme = createTheme({
  primaryColor: 'cyan',
  // A shade on which white text is readable.
  primaryShade: 9,
  colors: { dark: ['#ececee', '#c4c4cb', '#a6a6af', '#85858f', '#36363c', '#2c2c31', '#1d1d21', '#161619', '#0e0e10', '#09090b'] },
  defaultRadius: 'md',
  cursorType: 'pointer',
  respectReducedMotion: true,
  fontFamily: 'var(--font)',
  fontFamilyMonospace: 'var(--font-mono)',
  headings: { fontWeight: '600', sizes: { h2: { fontSize: '1.5rem' }, h3: { fontSize: '1rem' } } },
  components: {
    ActionIcon: { defaultProps: { variant: 'subtle', color: 'gray' } },
    Anchor: { defaultProps: { size: 'sm' } },
    Badge: { defaultProps: { variant: 'default', tt: 'none', fw: 500, radius: 'sm', miw: 'max-content' } },
    Card: { defaultProps: { withBorder: true } },
    Loader: { defaultProps: { size: 'sm' } },
    Menu: { defaultProps: { shadow: 'md', withInitialFocusPlaceholder: false } },
    Modal: { defaultProps: { closeButtonProps: { 'aria-label': 'Close' }, padding: 'lg' } },
    ModalHeader: { defaultProps: { role: 'presentation' } },
    Table: { defaultProps: { borderColor: 'var(--border)', horizontalSpacing: 'md', verticalSpacing: 'xs' } },
    Text: { defaultProps: { size: 'sm' } },
  },
})

const colorVariables = (name: string, token: string): Record<string, string> => ({
  [`--mantine-color-${name}-text`]: `var(${token})`,
  [`--mantine-color-${name}-light-color`]: `var(${token})`,
  [`--mantine-color-${name}-light`]: `color-mix(in srgb, var(${token}) 8%, var(--surface))`,
})

const colors = {
  '--mantine-color-text': 'var(--text)',
  '--mantine-color-dimmed': 'var(--text-dimmed)',
  '--mantine-color-placeholder': 'light-dark(#73737d, #8e8e98)',
  '--mantine-color-anchor': 'var(--accent)',
  '--mantine-color-error': 'var(--danger)',
  ...colorVariables('cyan', '--accent'),
  ...colorVariables('teal', '--success'),
  ...colorVariables('orange', '--warning'),
  ...colorVariables('red', '--danger'),
}

export const cssVariablesResolver: CSSVariablesResolver = () => ({ variables: {}, light: colors, dark: colors })
