import js from '@eslint/js';
import prettier from 'eslint-config-prettier';
import globals from 'globals';
import tseslint from 'typescript-eslint';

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
  ...tseslint.configs.recommendedTypeChecked,
  {
    languageOptions: {
      globals: globals.node,
      parserOptions: {
        project: ['./tsconfig.json', './libs/lock/src/observe/dashboard/page/tsconfig.json'],
        tsconfigRootDir: import.meta.dirname,
      },
    },
    rules: {
      '@typescript-eslint/no-explicit-any': 'error',
      '@typescript-eslint/no-non-null-assertion': 'error',
      '@typescript-eslint/no-floating-promises': 'error',
      '@typescript-eslint/no-unused-vars': ['error', { argsIgnorePattern: '^_' }],
      // What a method threw is passed on as it is.
      '@typescript-eslint/prefer-promise-reject-errors': ['error', { allowThrowingUnknown: true }],
      eqeqeq: ['error', 'always'],
      'no-console': 'error',
    },
  },
  {
    files: ['**/*.spec.ts', 'test/**/*.ts'],
    rules: { '@typescript-eslint/unbound-method': 'off', '@typescript-eslint/require-await': 'off' },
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
  // The dependencies of the benchmarks and of the site are their own: where they are not installed, nothing can know their types.
  {
    files: ['**/*.js', '**/*.cjs', '**/*.mjs', 'bench/**/*.ts', 'docs/.vitepress/**/*.{ts,mts}'],
    ...tseslint.configs.disableTypeChecked,
  },
  { files: ['**/*.js', '**/*.cjs'], rules: { '@typescript-eslint/no-require-imports': 'off' } },
  prettier,
);
