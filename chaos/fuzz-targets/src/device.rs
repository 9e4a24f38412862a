//! Fuzz target for the frames and JSON messages of the software TEE's socket.
//!
//! Whatever decodes must survive a round trip.

use dstack_tee::software::frame::{read_frame, write_frame};
use dstack_tee::software::protocol::{FRAME_BYTES_MAX, Request, Response};

/// Reads the input as a stream of frames, and also as bare JSON, so that the fuzzer need not first learn the length prefix.
pub(crate) fn run(data: &[u8]) {
    let mut stream = data;
    while let Ok(Some(frame)) = read_frame(&mut stream) {
        assert!(!frame.is_empty() && frame.len() <= FRAME_BYTES_MAX, "a frame keeps to its bounds");
        let mut again = Vec::new();
        write_frame(&mut again, &frame).expect("what was read can be written");
        assert_eq!(read_frame(&mut again.as_slice()).expect("a frame").expect("one frame"), frame, "and read again");
        round_trip(&frame);
    }
    round_trip(data);
}

fn round_trip(json: &[u8]) {
    if let Ok(request) = serde_json::from_slice::<Request>(json) {
        let again = serde_json::to_vec(&request).expect("a request can be written");
        assert_eq!(serde_json::from_slice::<Request>(&again).expect("and read again"), request);
    }
    if let Ok(response) = serde_json::from_slice::<Response>(json) {
        let again = serde_json::to_vec(&response).expect("a response can be written");
        assert_eq!(serde_json::from_slice::<Response>(&again).expect("and read again"), response);
    }
}
