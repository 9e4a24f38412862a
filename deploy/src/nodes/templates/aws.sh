#!/bin/sh
# One step for one instance on AWS, in the default network of its region; up.sh, down.sh and upgrade.sh call it.
# Usage: sh node.sh image|up|production|upgrade|removable|down|clean NODE ZONE
set -eu
name=@NAME@ node=$2 zone=$3 region=${3%?} here=$(dirname "$0")
case $node in
@PROFILES@esac
export AWS_REGION="$region" AWS_DEFAULT_REGION="$region" AWS_DEFAULT_OUTPUT=text AWS_PAGER=
own="Name=tag:dstack-cluster,Values=$name" named="Name=tag:Name,Values=$node"
tags="Tags=[{Key=dstack-cluster,Value=$name},{Key=Name,Value=$node}]"
image=$(aws ec2 describe-images --owners self --filters "Name=name,Values=$name-@BUILD@" --query 'Images[].ImageId')
instance=$(aws ec2 describe-instances --query 'Reservations[].Instances[].InstanceId' \
    --filters "$own" "$named" Name=instance-state-name,Values=pending,running,stopping,stopped)
group() { aws ec2 describe-security-groups --filters "Name=group-name,Values=$name-nodes" "$@" --query 'SecurityGroups[].GroupId'; }
address() { aws ec2 describe-addresses --filters "$own" "$named" --query "Addresses[].$1"; }
runs() { aws ec2 describe-instances --instance-ids "$instance" --query 'Reservations[].Instances[].ImageId'; }

case $1 in production | upgrade) [ -n "$instance" ] || { echo "$node does not exist in $region; run up.sh." >&2; exit 1; } ;; esac
case $1 in
image)
    [ -z "$image" ] || exit 0
    [ "$(sha256sum < "$here/disk.raw" | cut -c1-64)" = @DISK_SHA256@ ] || { echo "$here/disk.raw is not the disk that was measured" >&2; exit 1; }
    work=$(mktemp -d) blocks=0
    trap 'rm -rf "$work"' EXIT
    split -b 524288 -a 4 "$here/disk.raw" "$work/"
    snapshot=$(aws ebs start-snapshot --volume-size 1 --tags "Key=dstack-cluster,Value=$name" --query SnapshotId)
    total=$(ls "$work" | wc -l)
    for block in "$work"/*; do
        [ $((blocks % 20)) != 0 ] || echo "Uploading the image to $region: block $blocks of $total."
        openssl dgst -sha256 -binary -out "$work/.digest" "$block"
        aws ebs put-snapshot-block --snapshot-id "$snapshot" --block-index "$blocks" --block-data "$block" --data-length 524288 \
            --checksum "$(base64 < "$work/.digest")" --checksum-algorithm SHA256 > /dev/null
        blocks=$((blocks + 1))
    done
    aws ebs complete-snapshot --snapshot-id "$snapshot" --changed-blocks-count "$blocks" > /dev/null
    aws ec2 wait snapshot-completed --snapshot-ids "$snapshot"
    image=$(aws ec2 register-image --name "$name-@BUILD@" --architecture x86_64 --virtualization-type hvm --boot-mode uefi \
        --tpm-support v2.0 --ena-support --root-device-name /dev/xvda --query ImageId \
        --block-device-mappings "DeviceName=/dev/xvda,Ebs={SnapshotId=$snapshot,VolumeType=gp3}")
    aws ec2 wait image-available --image-ids "$image"
    ;;
up)
    group=$(group)
    [ -n "$group" ] || group=$(aws ec2 create-security-group --group-name "$name-nodes" --description "$name" --query GroupId)
    for port in 7001 8000; do
        open=$(group "Name=ip-permission.from-port,Values=$port")
        [ -n "$open" ] || aws ec2 authorize-security-group-ingress --group-id "$group" --protocol tcp --port $port --cidr 0.0.0.0/0 > /dev/null
    done
    [ -n "$instance" ] ||
        instance=$(aws ec2 run-instances --image-id "$image" --instance-type @INSTANCE_TYPE@ --placement "AvailabilityZone=$zone" \
            --security-group-ids "$group" --metadata-options HttpEndpoint=disabled \
            --tag-specifications "ResourceType=instance,$tags" "ResourceType=volume,$tags" \
            --block-device-mappings "DeviceName=/dev/sdf,Ebs={VolumeSize=@DATA_GB@,VolumeType=gp3,DeleteOnTermination=false}" \
            --query 'Instances[].InstanceId')
    allocation=$(address AllocationId)
    [ -n "$allocation" ] || allocation=$(aws ec2 allocate-address --tag-specifications "ResourceType=elastic-ip,$tags" --query AllocationId)
    aws ec2 wait instance-running --instance-ids "$instance"
    aws ec2 associate-address --allocation-id "$allocation" --instance-id "$instance" > /dev/null
    [ "$(runs)" = "$image" ] || echo "$node runs another image; upgrade.sh changes that."
    address=$(address PublicIp)
    echo "$address:7001 $instance" > "$here/../machines/$node"
    echo "$node is at $address. Its log: aws ec2 get-console-output --latest --instance-id $instance --region $region"
    ;;
production)
    aws ec2 modify-instance-attribute --instance-id "$instance" --disable-api-termination
    aws ec2 create-tags --resources "$instance" --tags Key=dstack-stage,Value=production
    ;;
upgrade)
    [ "$(runs)" != "$image" ] || exit 0
    task=$(aws ec2 create-replace-root-volume-task --instance-id "$instance" --image-id "$image" --delete-replaced-root-volume \
        --query ReplaceRootVolumeTask.ReplaceRootVolumeTaskId)
    # Until the instance has restarted, `may-stop` would allow the next one to stop too.
    while state=$(aws ec2 describe-replace-root-volume-tasks --replace-root-volume-task-ids "$task" --query 'ReplaceRootVolumeTasks[].TaskState'); do
        case $state in succeeded) exit ;; pending | in-progress) echo "Waiting for $node to restart."; sleep 5 ;; *) break ;; esac
    done
    echo "The new root volume of $node is in the state '$state'. Upgrade no other machine before it has restarted." >&2
    exit 1
    ;;
removable)
    [ -n "$instance" ] || exit 0
    protected=$(aws ec2 describe-instance-attribute --instance-id "$instance" --attribute disableApiTermination --query DisableApiTermination.Value)
    [ "$protected" = True ] || exit 0
    echo "$node is in production. If you mean it: aws ec2 modify-instance-attribute --instance-id $instance --region $region --no-disable-api-termination" >&2
    exit 1
    ;;
down)
    if [ -n "$instance" ]; then
        aws ec2 terminate-instances --instance-ids "$instance" > /dev/null
        aws ec2 wait instance-terminated --instance-ids "$instance"
        echo "The data disk of $node stays, and is billed: aws ec2 describe-volumes --region $region --filters $own $named"
    fi
    allocation=$(address AllocationId)
    [ -z "$allocation" ] || aws ec2 release-address --allocation-id "$allocation"
    rm -f "$here/../machines/$node" "$here/../machines/$node.seat"
    ;;
clean)
    group=$(group)
    [ -z "$group" ] || aws ec2 delete-security-group --group-id "$group" > /dev/null
    snapshots=$(aws ec2 describe-snapshots --owner-ids self --filters "$own" --query 'Snapshots[].SnapshotId')
    for snapshot in $snapshots; do
        images=$(aws ec2 describe-images --owners self --filters "Name=block-device-mapping.snapshot-id,Values=$snapshot" --query 'Images[].ImageId')
        for image in $images; do aws ec2 deregister-image --image-id "$image" > /dev/null; done
        aws ec2 delete-snapshot --snapshot-id "$snapshot"
    done
    ;;
esac
