// SPDX-License-Identifier: Apache-2.0
// Small contracts with the ABI and the reasons of dstack's, written from docs/dstack/on-chain.md and docs/dstack/0.6.7.md §12.
// They are for tests only: anybody can initialize one that has no owner.
pragma solidity 0.8.39;

import {Ownable} from "@openzeppelin/contracts/access/Ownable.sol";
import {Ownable2Step} from "@openzeppelin/contracts/access/Ownable2Step.sol";
import {ERC1967Proxy} from "@openzeppelin/contracts/proxy/ERC1967/ERC1967Proxy.sol";
import {UUPSUpgradeable} from "@openzeppelin/contracts/proxy/utils/UUPSUpgradeable.sol";

struct AppBootInfo {
    address appId; bytes32 composeHash; address instanceId; bytes32 deviceId; bytes32 mrAggregated; bytes32 mrSystem;
    bytes32 osImageHash; string tcbStatus; string[] advisoryIds;
}
struct Epoch { bool isSet; uint256 value; }
struct Request064 { AppBootInfo info; bytes32 operation; Epoch appEpoch; Epoch rootEpoch; string teeVariant; }
struct Request { AppBootInfo info; bytes32 operation; Epoch appEpoch; Epoch rootEpoch; string teeVariant; bytes32 ticket; }
struct Result {
    bool authorized; string reason; string gatewayAppId; uint256 rootEpoch; bytes32 rootHash; uint256 appEpoch;
    uint256 latestRootEpoch; bytes32 latestRootHash;
}

interface IApp { function isAppAllowed(AppBootInfo calldata info) external view returns (bool, string memory); }

function isSame(string memory a, string memory b) pure returns (bool) { return keccak256(bytes(a)) == keccak256(bytes(b)); }

function isAmong(string memory value, string[] memory list) pure returns (bool) {
    for (uint256 i = 0; i < list.length; i++) if (isSame(value, list[i])) return true;
    return false;
}

abstract contract Owned is Ownable(address(1)), UUPSUpgradeable {
    /// By name of the list, epoch and value.
    mapping(bytes32 => mapping(uint256 => mapping(bytes32 => bool))) internal lists;

    /// By platform: the accepted TCB statuses and advisories, encoded. Only contracts from 0.6.4 on can set them.
    mapping(string => bytes) internal tcbRules;

    error EpochOutOfRange();

    function initialize(address first) external { require(owner() == address(0)); _transferOwnership(first); }
    function _authorizeUpgrade(address) internal override onlyOwner {}

    function set(bytes32 list, uint256 from, uint256 to, uint256 end, bytes32 value, bool allowed) internal onlyOwner {
        if (from > to || to >= end) revert EpochOutOfRange();
        for (uint256 epoch = from; epoch <= to; epoch++) lists[list][epoch][value] = allowed;
    }

    function acceptsTcb(AppBootInfo memory info, string memory variant) internal view returns (bool) {
        if (tcbRules[variant].length == 0) return isSame(info.tcbStatus, "UpToDate");
        (string[] memory statuses, string[] memory advisories) = abi.decode(tcbRules[variant], (string[], string[]));
        for (uint256 i = 0; i < info.advisoryIds.length; i++) if (!isAmong(info.advisoryIds[i], advisories)) return false;
        return isAmong(info.tcbStatus, statuses);
    }
}

abstract contract TwoSteps is Owned, Ownable2Step {
    function transferOwnership(address next) public virtual override(Ownable, Ownable2Step) { super.transferOwnership(next); }
    function _transferOwnership(address next) internal virtual override(Ownable, Ownable2Step) { super._transferOwnership(next); }
}

abstract contract WithTcbPolicy is TwoSteps {
    function setTcbPolicy(string memory variant, string[] memory statuses, string[] memory advisories) external onlyOwner {
        tcbRules[variant] = statuses.length == 0 ? bytes("") : abi.encode(statuses, advisories);
    }
}

abstract contract AppRules is Owned {
    bool public allowAnyDevice;
    bool public requireTcbUpToDate;

    function setAllowAnyDevice(bool value) external onlyOwner { allowAnyDevice = value; }
    function setRequireTcbUpToDate(bool value) external onlyOwner { requireTcbUpToDate = value; }

    /// The code of a proxy is here, because the KMS contracts have no room for it.
    function create(address first, bool anyDevice, bytes32 device, bytes32 compose) external returns (address) {
        return address(new ERC1967Proxy(address(this), abi.encodeCall(this.initializeApp, (first, anyDevice, device, compose))));
    }

    function initializeApp(address first, bool anyDevice, bytes32 device, bytes32 compose) external {
        require(owner() == address(0) && first != address(0));
        _transferOwnership(first);
        allowAnyDevice = anyDevice;
        lists["device"][0][device] = device != 0;
        lists["compose"][0][compose] = compose != 0;
    }

    function judge(AppBootInfo memory info, uint256 epoch, string memory variant) internal view returns (bool, string memory) {
        if (requireTcbUpToDate && !acceptsTcb(info, variant)) return (false, "TCB status is not up to date");
        if (!lists["compose"][epoch][info.composeHash]) return (false, "Compose hash not allowed");
        if (!allowAnyDevice && !lists["device"][epoch][info.deviceId]) return (false, "Device not allowed");
        return (true, "");
    }
}

abstract contract KmsRules is Owned {
    string public gatewayAppId;
    address public appImplementation;
    mapping(address => bool) public registeredApps;

    event AppRegistered(address appId);
    error AppImplementationNotSet();

    function setGatewayAppId(string calldata value) external onlyOwner { gatewayAppId = value; }
    function setAppImplementation(address value) external onlyOwner { appImplementation = value; }
    function registerApp(address app) public { registeredApps[app] = true; emit AppRegistered(app); }

    function deployAndRegisterApp(address first, bool, bool anyDevice, bytes32 device, bytes32 compose) external returns (address app) {
        if (appImplementation == address(0)) revert AppImplementationNotSet();
        app = AppRules(appImplementation).create(first, anyDevice, device, compose);
        registerApp(app);
    }

    function kmsReason(AppBootInfo memory info, uint256 epoch, string memory variant) internal view returns (string memory) {
        if (!acceptsTcb(info, variant)) return "TCB status is not up to date";
        if (!lists["os"][epoch][info.osImageHash]) return "OS image is not allowed";
        if (!lists["mr"][epoch][info.mrAggregated]) return "Aggregated MR not allowed";
        return lists["device"][epoch][info.deviceId] ? "" : "KMS is not allowed to boot on this device";
    }

    function appReason(AppBootInfo memory info, uint256 epoch) internal view returns (string memory) {
        if (!registeredApps[info.appId]) return "App not registered";
        if (!lists["os"][epoch][info.osImageHash]) return "OS image is not allowed";
        return info.appId.code.length == 0 ? "App not deployed or invalid address" : "";
    }

    function isKmsAllowed(AppBootInfo calldata info) external view returns (bool, string memory reason) {
        reason = kmsReason(info, 0, "");
        return (bytes(reason).length == 0, reason);
    }

    function isAppAllowed(AppBootInfo calldata info) external view returns (bool, string memory reason) {
        reason = appReason(info, 0);
        if (bytes(reason).length != 0) return (false, reason);
        return IApp(info.appId).isAppAllowed(info);
    }
}

contract App05 is AppRules {
    function addComposeHash(bytes32 value) external { set("compose", 0, 0, 1, value, true); }
    function removeComposeHash(bytes32 value) external { set("compose", 0, 0, 1, value, false); }
    function addDevice(bytes32 value) external { set("device", 0, 0, 1, value, true); }
    function removeDevice(bytes32 value) external { set("device", 0, 0, 1, value, false); }
    function isAppAllowed(AppBootInfo calldata info) external view returns (bool, string memory) { return judge(info, 0, ""); }
}

contract Kms05 is KmsRules {
    function addOsImageHash(bytes32 value) external { set("os", 0, 0, 1, value, true); }
    function removeOsImageHash(bytes32 value) external { set("os", 0, 0, 1, value, false); }
    function addKmsAggregatedMr(bytes32 value) external { set("mr", 0, 0, 1, value, true); }
    function addKmsDevice(bytes32 value) external { set("device", 0, 0, 1, value, true); }
}

contract App060 is App05, TwoSteps {
    function transferOwnership(address next) public override(Ownable, TwoSteps) { super.transferOwnership(next); }
    function _transferOwnership(address next) internal override(Ownable, TwoSteps) { super._transferOwnership(next); }
}

contract Kms060 is Kms05, TwoSteps {
    function transferOwnership(address next) public override(Ownable, TwoSteps) { super.transferOwnership(next); }
    function _transferOwnership(address next) internal override(Ownable, TwoSteps) { super._transferOwnership(next); }
}

/// The app of 0.6.4 and later. Only our own KMS contracts call `decide`.
contract App064 is AppRules, WithTcbPolicy {
    uint256 public currentAppEpoch;
    bool public requireLaunchTicket;

    function transferOwnership(address next) public override(Ownable, TwoSteps) { super.transferOwnership(next); }
    function _transferOwnership(address next) internal override(Ownable, TwoSteps) { super._transferOwnership(next); }
    function addComposeHashAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("compose", a, b, currentAppEpoch + 2, value, true); }
    function removeComposeHashAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("compose", a, b, currentAppEpoch + 2, value, false); }
    function addDeviceAtEpochs(uint256 a, uint256 b, bytes32 value) external {
        require(value != 0, "invalid device ID");
        set("device", a, b, currentAppEpoch + 2, value, true);
    }
    function removeDeviceAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("device", a, b, currentAppEpoch + 2, value, false); }
    function addLaunchTicket(bytes32 value, string calldata) external { set("ticket", 0, 0, 1, value, true); }
    function setRequireLaunchTicket(bool value) external onlyOwner { requireLaunchTicket = value; }
    function advanceAppEpoch(uint256 expected) external onlyOwner { require(expected == currentAppEpoch++); }

    function decide(Request calldata request) external view returns (bool, string memory) {
        if (requireLaunchTicket && !lists["ticket"][0][request.ticket]) return (false, "Invalid launch ticket");
        uint256 epoch = request.appEpoch.isSet ? request.appEpoch.value : currentAppEpoch;
        if (epoch > currentAppEpoch) return (false, "Requested app epoch is not active");
        return judge(request.info, epoch, request.teeVariant);
    }

    function isAppAllowed(AppBootInfo calldata info) external view returns (bool, string memory) {
        if (currentAppEpoch > 0) return (false, "App epoch requires epoch-aware authorization");
        return judge(info, 0, "");
    }
}

abstract contract KmsWithEpochs is KmsRules, WithTcbPolicy {
    bytes32[] private roots;
    uint256 private active;
    /// How the SPKI of an uncompressed P-256 key begins.
    bytes27 private constant P256 = 0x3059301306072a8648ce3d020106082a8648ce3d03010703420004;

    error InvalidEpochCaPubkey();
    error InvalidEpochK256Pubkey();
    error EmptyEpochEvidenceUrl();
    error InvalidRootEpochActivation();
    error RootEpochChainHashMismatch();
    error NotPendingRootEpoch();

    function transferOwnership(address next) public override(Ownable, TwoSteps) { super.transferOwnership(next); }
    function _transferOwnership(address next) internal override(Ownable, TwoSteps) { super._transferOwnership(next); }
    function addOsImageHashAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("os", a, b, rows(), value, true); }
    function removeOsImageHashAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("os", a, b, rows(), value, false); }
    function addKmsAggregatedMrAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("mr", a, b, rows(), value, true); }
    function addKmsDeviceAtEpochs(uint256 a, uint256 b, bytes32 value) external { set("device", a, b, rows(), value, true); }
    function rootEpochCount() external view returns (uint256) { return roots.length; }
    function currentRootEpoch() external view returns (uint256, bytes32) { return (active, roots[active]); }

    /// The lists of epoch 0 exist before its roots.
    function rows() private view returns (uint256) { return roots.length == 0 ? 1 : roots.length; }

    function registerRootEpoch(bytes calldata ca, bytes calldata k256, string calldata evidenceUrl) external onlyOwner {
        if (ca.length != 91 || bytes27(ca) != P256) revert InvalidEpochCaPubkey();
        if (k256.length != 33 || uint8(k256[0]) / 2 != 1) revert InvalidEpochK256Pubkey();
        if (bytes(evidenceUrl).length == 0) revert EmptyEpochEvidenceUrl();
        roots.push(keccak256(abi.encode(roots.length == 0 ? bytes32(0) : roots[roots.length - 1], keccak256(ca), keccak256(k256))));
    }

    function activateRootEpoch(uint256 epoch, bytes32 hash) external onlyOwner {
        if (epoch != active + 1 || epoch >= roots.length) revert InvalidRootEpochActivation();
        if (roots[epoch] != hash) revert RootEpochChainHashMismatch();
        active = epoch;
    }

    /// Unlike upstream's, it keeps the lists of that epoch.
    function popRootEpoch(uint256 epoch, bytes32 hash) external onlyOwner {
        if (epoch <= active || epoch + 1 != roots.length) revert NotPendingRootEpoch();
        if (roots[epoch] != hash) revert RootEpochChainHashMismatch();
        roots.pop();
    }

    function currentAppEpoch(address app) public view returns (uint256) {
        require(registeredApps[app], "App not registered");
        (bool ok, bytes memory data) = app.staticcall{gas: 50000}(abi.encodeWithSignature("currentAppEpoch()"));
        return ok && data.length == 32 ? abi.decode(data, (uint256)) : 0;
    }

    function authorize(Request memory request, bool isKms) internal view returns (Result memory r) {
        if (roots.length == 0) { r.reason = "Root epoch not registered"; return r; }
        r = Result(false, "", gatewayAppId, active, roots[active], 0, roots.length - 1, roots[roots.length - 1]);
        uint256 epoch = request.rootEpoch.isSet ? request.rootEpoch.value : active;
        bool isOfApp = request.operation == keccak256("app_get_key") || request.operation == keccak256("app_get_cert");
        if (isKms ? request.operation != keccak256("kms_serve") : !isOfApp) r.reason = "Unknown operation";
        else if (epoch > active) r.reason = "Requested root epoch is not active";
        else r.reason = isKms ? kmsReason(request.info, epoch, request.teeVariant) : appReason(request.info, epoch);
        r.authorized = bytes(r.reason).length == 0;
        if (isKms || !r.authorized) return r;
        address app = request.info.appId;
        (bool hasEpochs,) = app.staticcall{gas: 50000}(abi.encodeWithSignature("currentAppEpoch()"));
        r.appEpoch = currentAppEpoch(app);
        (r.authorized, r.reason) = hasEpochs ? App064(app).decide(request) : IApp(app).isAppAllowed(request.info);
    }
}

contract Kms064 is KmsWithEpochs {
    function whole(Request064 memory r) private pure returns (Request memory) {
        return Request(r.info, r.operation, r.appEpoch, r.rootEpoch, r.teeVariant, 0);
    }
    function authorizeApp(Request064 memory request) external view returns (Result memory) { return authorize(whole(request), false); }
    function authorizeKms(Request064 memory request) external view returns (Result memory) { return authorize(whole(request), true); }
}

contract Kms065 is KmsWithEpochs {
    string public sevSnpTcbRequirements;

    /// It stands for a function that our tool does not know. The name is of 0.6.6, and the parameter is a guess.
    function setSevSnpTcbRequirements(string calldata value) external onlyOwner { sevSnpTcbRequirements = value; }
    function authorizeApp(Request memory request) external view returns (Result memory) { return authorize(request, false); }
    function authorizeKms(Request memory request) external view returns (Result memory) { return authorize(request, true); }
}

/// An app whose misdeed the first byte of the compose hash selects.
contract HostileApp {
    function isAppAllowed(AppBootInfo calldata info) external pure returns (bool, string memory) {
        uint8 misdeed = uint8(info.composeHash[0]);
        while (misdeed == 0) {}
        if (misdeed == 9 || misdeed == 10) return (false, misdeed == 9 ? "Root epoch not registered" : "Invalid launch ticket");
        assembly {
            switch misdeed
            case 1 { mstore(0x100000000, 1) }
            case 2 { revert(0, 600000) }
            case 3 { mstore(0, 0) mstore(32, 64) mstore(64, 1000000) return(0, 1000096) }
            case 4 { mstore(0, 1) mstore(32, 0xffffffff) return(0, 64) }
            case 5 { invalid() }
            case 6 { revert(0, 0) }
            case 7 { mstore(0, 0) mstore(32, 64) mstore(64, 20000) return(0, 20096) }
            case 11 { for {} 1 {} { mstore(0, keccak256(0, 16000)) } }
        }
        revert("\x1b[2Jno\n");
    }
}
