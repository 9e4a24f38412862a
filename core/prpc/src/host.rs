//! Services between a guest and its host.
//!
//! They are `GuestApi`, `ProxiedGuestApi` (the same through the VMM) and `HostApi`. Source: dstack/guest-api.md §6.

use crate::message::Empty;

service! {
    /// Service of the guest, on vsock. `ProxiedGuestApi` has the same methods with an [`Id`] as request.
    GuestApi "" {
        /// Describes the app and the agent that run.
        Info(Empty) -> GuestInfo,
        /// Describes the machine and its load.
        SysInfo(Empty) -> SystemInfo,
        /// Describes the network interfaces.
        NetworkInfo(Empty) -> NetworkInformation,
        /// Lists the containers of the container runtime.
        ListContainers(Empty) -> ListContainersResponse,
        /// Powers the machine off.
        Shutdown(Empty) -> Empty,
    }
}

service! {
    /// Service of the host.
    HostApi "" {
        /// Describes the host.
        Info(Empty) -> HostInfo,
        /// Reports an event of the guest.
        Notify(Notification) -> Empty,
        /// Returns a sealing key from the local key provider.
        GetSealingKey(GetSealingKeyRequest) -> GetSealingKeyResponse,
    }
}

messages! {
    /// Request of every method of `ProxiedGuestApi`.
    Id {
        /// Id of the virtual machine.
        id: text = 1,
    }

    /// Response of `GuestApi.Info`.
    GuestInfo {
        /// Version of the agent.
        version: text = 1,
        /// 20 bytes.
        app_id: bytes = 2,
        /// 20 bytes, or empty.
        instance_id: bytes = 3,
        /// PEM chain.
        app_cert: text = 4,
        /// JSON text.
        tcb_info: text = 5,
        /// Always SHA-256 of the empty string.
        device_id: bytes = 6,
    }

    DiskInfo {
        /// Name of the device.
        name: text = 1,
        mount_point: text = 2,
        /// Bytes.
        total_size: u64 = 3,
        /// Bytes.
        free_size: u64 = 5,
    }

    /// Response of `SysInfo`.
    SystemInfo {
        /// From os-release.
        os_name: text = 1,
        /// From os-release.
        os_version: text = 2,
        kernel_version: text = 3,
        /// Model of the first processor.
        cpu_model: text = 4,
        /// Number of logical processors.
        num_cpus: u32 = 5,
        /// Bytes.
        total_memory: u64 = 6,
        /// Bytes.
        available_memory: u64 = 7,
        /// Bytes.
        used_memory: u64 = 8,
        /// Bytes.
        free_memory: u64 = 9,
        /// Bytes.
        total_swap: u64 = 10,
        /// Bytes.
        used_swap: u64 = 11,
        /// Bytes.
        free_swap: u64 = 12,
        /// Seconds.
        uptime: u64 = 13,
        /// Hundredths.
        loadavg_one: u32 = 14,
        /// Hundredths.
        loadavg_five: u32 = 15,
        /// Hundredths.
        loadavg_fifteen: u32 = 16,
        /// One for each configured mount point.
        disks: many(DiskInfo) = 17,
    }

    /// Address of an interface.
    IpAddress {
        /// IPv4 or IPv6.
        address: text = 1,
        /// Length of the network prefix, bits.
        prefix: u32 = 2,
    }

    /// Network interface. Counters start at boot.
    Interface {
        name: text = 1,
        addresses: many(IpAddress) = 2,
        rx_bytes: u64 = 3,
        tx_bytes: u64 = 4,
        rx_errors: u64 = 5,
        tx_errors: u64 = 6,
    }

    /// Default route.
    Gateway {
        /// Address of the next hop.
        address: text = 1,
    }

    /// Response of `NetworkInfo`.
    NetworkInformation {
        /// From resolv.conf.
        dns_servers: texts = 1,
        gateways: many(Gateway) = 2,
        interfaces: many(Interface) = 3,
        /// State of WireGuard, or empty.
        wg_info: text = 4,
    }

    Container {
        id: text = 1,
        names: texts = 2,
        /// Name of the image.
        image: text = 3,
        /// Digest of the image.
        image_id: text = 4,
        /// Unix seconds.
        created: i64 = 6,
        /// State, such as `running` or `exited`.
        state: text = 7,
        /// Description of the state for people.
        status: text = 8,
    }

    ListContainersResponse {
        containers: many(Container) = 1,
    }

    /// Response of `HostApi.Info`.
    HostInfo {
        name: text = 1,
        /// Version of the VMM.
        version: text = 2,
    }

    /// Request of `Notify`.
    Notification {
        /// `boot.progress`, `boot.error`, `instance.info` or `shutdown.progress`.
        event: text = 1,
        /// Text or JSON.
        payload: text = 2,
    }

    GetSealingKeyRequest {
        /// TDX quote whose report data is the guest's X25519 public key.
        quote: bytes = 1,
    }

    GetSealingKeyResponse {
        /// Sealed box to that X25519 key.
        encrypted_key: bytes = 1,
        /// SGX quote over the hash of `encrypted_key`.
        provider_quote: bytes = 2,
    }
}
