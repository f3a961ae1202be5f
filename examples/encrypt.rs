// Encrypts an image on the default local cluster.

use std::error::Error;
use std::{env, fs};

use image_cloud::{ClientSettings, Cluster, Job, JobSpec, SealedImageEncoding, new_request_id};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (Some(input), Some(output)) = (env::args().nth(1), env::args().nth(2)) else {
        return Err("usage: encrypt INPUT OUTPUT".into());
    };
    let nodes = vec!["127.0.0.1:8001".parse()?, "127.0.0.1:8002".parse()?, "127.0.0.1:8003".parse()?];
    let jitter_seed = 1;
    let cluster = Cluster::new(ClientSettings::new(nodes, jitter_seed))?;

    let image = fs::read(&input)?.into();
    let job = Job { id: new_request_id(), image, name: input, work: JobSpec::Seal(SealedImageEncoding::Compact) };
    let result = cluster.run(job).await?;

    fs::write(&output, &result.image)?;
    println!("node {} encrypted the image; wrote {output}", result.node);
    Ok(())
}
