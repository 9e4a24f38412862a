//! Messages of `RegisterCvm`, the one method of dstack's service `Gateway` that a guest calls.
//!
//! Source: dstack/util-and-deploy.md §9; the public definition of dstack's gateway RPC (`gateway_rpc.proto`) for names and tags.

messages! {
    /// The client's certificate identifies the guest that registers.
    RegisterCvmRequest {
        /// WireGuard public key, base64.
        client_public_key: text = 1,
        /// As in the compose file. Without it a gateway calls the agent's `Info`, for which it has no scope.
        port_policy: one(PortPolicy) = 2,
        /// Whether the gateway should poll the agent's `Health`.
        health_check: bool = 3,
        /// Bearer token for those polls. The field number is assumed; requests are sent as JSON.
        agent_token: opt_text = 4,
    }

    PortPolicy {
        ports: many(PortAttrs) = 1,
        /// Whether the gateway forwards to the listed ports only.
        restrict_mode: bool = 2,
    }

    PortAttrs {
        port: u32 = 1,
        /// Whether the gateway sends a PROXY protocol header.
        pp: bool = 2,
    }

    RegisterCvmResponse {
        /// WireGuard network that the guest joins.
        wg: one(WireGuardConfig) = 1,
        /// How the guest's agent is reached from outside.
        agent: one(GuestAgentConfig) = 2,
        /// All gateways.
        gateways: many(GatewayNodeInfo) = 3,
    }

    WireGuardConfig {
        /// The guest's address in the WireGuard network.
        client_ip: text = 1,
        /// The gateways in that network.
        servers: many(WireGuardPeer) = 2,
    }

    WireGuardPeer {
        /// Public key, base64.
        pk: text = 1,
        /// Address in the WireGuard network, with or without a prefix length.
        ip: text = 2,
        /// `host:port` at which the peer accepts WireGuard packets.
        endpoint: text = 3,
    }

    GuestAgentConfig {
        /// Port at the gateway.
        external_port: u32 = 1,
        /// Port in the guest.
        internal_port: u32 = 2,
        /// Parent domain of the guests' names.
        domain: text = 3,
        /// Prefix of the DNS record that holds an app's address.
        app_address_ns_prefix: text = 4,
    }

    GatewayNodeInfo {
        id: u32 = 1,
        uuid: bytes = 2,
        /// URL of the gateway's RPC.
        url: text = 3,
        /// Unix seconds.
        last_seen: u64 = 4,
        /// Base64.
        wg_public_key: text = 5,
        /// Address in the WireGuard network.
        wg_ip: text = 6,
        /// `host:port` at which the gateway accepts WireGuard packets.
        wg_endpoint: text = 7,
    }
}
