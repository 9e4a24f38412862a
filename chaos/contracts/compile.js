// Compiles Contracts.sol, writes the creation code of all contracts to contracts.json, and links anvil.
const fs = require('fs');
const solc = require('solc');

const read = (path) => fs.readFileSync(path, 'utf8');
const input = {
  language: 'Solidity',
  sources: { 'Contracts.sol': { content: read('Contracts.sol') } },
  settings: { evmVersion: 'cancun', outputSelection: { '*': { '*': ['evm.bytecode.object'] } } },
};
const output = JSON.parse(solc.compile(JSON.stringify(input), { import: (path) => ({ contents: read(`node_modules/${path}`) }) }));
const errors = (output.errors ?? []).filter((error) => error.severity === 'error');
if (errors.length) throw new Error(errors.map((error) => error.formattedMessage).join('\n'));

const code = {};
for (const [name, contract] of Object.entries(output.contracts['Contracts.sol'])) code[name] = `0x${contract.evm.bytecode.object}`;
const safe = '@safe-global/safe-smart-account/build/artifacts/contracts';
for (const path of [
  '@openzeppelin/contracts/build/contracts/AccessManager.json',
  '@openzeppelin/contracts/build/contracts/ERC1967Proxy.json',
  `${safe}/Safe.sol/Safe.json`,
  `${safe}/proxies/SafeProxy.sol/SafeProxy.json`,
  `${safe}/libraries/MultiSendCallOnly.sol/MultiSendCallOnly.json`,
]) {
  const artifact = JSON.parse(read(`node_modules/${path}`));
  code[artifact.contractName] = artifact.bytecode;
}
fs.writeFileSync('contracts.json', JSON.stringify(code));
fs.symlinkSync(`node_modules/@foundry-rs/anvil-linux-${process.arch === 'x64' ? 'amd64' : process.arch}/bin/anvil`, 'anvil');
fs.chmodSync('anvil', 0o755);
