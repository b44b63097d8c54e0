import js from '@eslint/js';
import prettier from 'eslint-config-prettier';
import globals from 'globals';
import tseslint from 'typescript-eslint';

// The rules that need types are in `.oxlintrc.json`: ESLint would take five times as long for them.
export default tseslint.config(
  // The tests of the manual compile `docs/examples` with their pages, whose files they import.
  {
    ignores: [
      '**/docs/examples/',
      '**/dist/',
      'coverage/',
      '**/node_modules/',
      'docs/pages/',
      'docs/.vitepress/cache/',
    ],
  },
  js.configs.recommended,
  ...tseslint.configs.recommended,
  {
    languageOptions: { globals: globals.node },
    rules: {
      '@typescript-eslint/no-explicit-any': 'error',
      '@typescript-eslint/no-non-null-assertion': 'error',
      '@typescript-eslint/no-unused-vars': ['error', { argsIgnorePattern: '^_' }],
      eqeqeq: ['error', 'always'],
      'no-console': 'error',
    },
  },
  {
    files: ['libs/lock/src/**/*.ts'],
    ignores: ['**/*.spec.ts', 'libs/lock/src/contracts/logger.ts', 'libs/lock/src/cli/with-store.ts'],
    rules: {
      '@typescript-eslint/no-restricted-imports': [
        'error',
        {
          name: '@nestjs/common',
          importNames: ['Logger'],
          allowTypeImports: true,
          message: 'Use contracts/logger.ts, which survives a logger that throws.',
        },
      ],
    },
  },
  { files: ['demo/**/*.ts', 'test/**/*.ts', 'bench/**/*.ts', 'docs/*.mjs'], rules: { 'no-console': 'off' } },
  { files: ['**/*.js', '**/*.cjs'], rules: { '@typescript-eslint/no-require-imports': 'off' } },
  prettier,
);
